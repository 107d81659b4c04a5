"""Garbage collection of the function table: functions, classes, source texts and archives.

brokers/handlers/code_collector.py runs the cycle, because its roots are in every part of the node.

Files (P = pure state machine, S = does I/O):
    schedule.py   P  when a cycle runs, and which entries it examines
    objects.py    S  searches a node's objects for the code that their values name
"""
