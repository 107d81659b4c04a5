"""Readers for what earlier releases have stored.

moved_modules.py      the current names of the modules that stored pickles refer to
legacy_pickles.py     the functions that only such pickles call
legacy_handles.py     the handles of keys in the pickles of release 0.2
legacy_revivals.py    the actors that a cluster of version 5 has revived
legacy_arguments.py   the argument formats of release 0.1
legacy_checkpoint.py  the states and checksums in the journals of release 0.1
legacy_calls.py       the calls to keys in the journals of release 0.2
legacy_outputs.py     the checksums of calls and items in the journals of releases 0.3 and 0.4
"""
