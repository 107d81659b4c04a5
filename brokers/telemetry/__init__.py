"""Events, metrics and task statistics of a node.

Files (P = pure state machine, S = does I/O):

    events.py      S  scheduling events, a ring with a count cap
    task_stats.py  P  what ran by function, and what was raised or has died
    metrics.py     P  users' own figures
"""
