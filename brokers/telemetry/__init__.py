"""The events, metrics and task statistics of a node.

Files (P = pure state machine, S = does I/O):
    events.py      S  a bounded ring of scheduling events on disk
    task_stats.py  P  run counts per function, and errors and deaths grouped by kind
    metrics.py     P  user-defined counters, gauges and histograms
"""
