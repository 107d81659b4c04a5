"""Executes actor calls inside the event loop of a program that embeds zray.

Files (P = pure state machine, S = does I/O):
    service.py        S  the execution context of an embedding program
    argument_wait.py  S  defers calls until their remote arguments have arrived
    generators.py     S  runs generators without blocking on their consumers
"""
