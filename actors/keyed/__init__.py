"""The shards behind zray.KeyedActors. They are ordinary journaled actors.

Files (P = pure state machine, S = does I/O):
    shard.py     S  runs the calls of many instances, and decides where their states are
    database.py  S  the LMDB file with the states of idle instances
"""
