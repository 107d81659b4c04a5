"""The events, metrics and task statistics of a node, and the output of its workers.

Files (P = pure state machine, S = does I/O):
    events.py          S  a bounded ring of scheduling events on disk
    task_stats.py      P  run counts per function, and errors and deaths grouped by kind
    metrics.py         P  user-defined counters, gauges and histograms
    log_forwarding.py  S  forwards worker output to drivers, and folds repeated lines
    output_window.py   P  the flow control of printed lines on a peer link
    remote_output.py   S  sends printed lines to the nodes of their drivers
"""
