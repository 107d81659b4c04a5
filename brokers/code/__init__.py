"""Garbage collection of the function table: functions, classes, source texts and archives.

Files (P = pure state machine, S = does I/O):
    collector.py  S  the mark-and-sweep cycle, for the GCS's table and for a node's own
    schedule.py   P  when a cycle runs, and which entries it examines
    holders.py    S  the mark phase on one node: finds the entries that it still needs
    objects.py    S  searches a node's objects for the code that their values name
"""
