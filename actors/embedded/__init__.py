"""Executes actor calls inside the event loop of a program that embeds zray.

Files (P = pure state machine, S = does I/O):

    service.py        S  a foreign program as the place of its own actors
    argument_wait.py  S  calls whose arguments are elsewhere, in a program that must not wait
    generators.py     S  those of a program that must not wait for their consumers
"""
