"""The logs, events, statistics and debugging tools of a worker.

Files (P = pure state machine, S = does I/O):
    events.py           S  records the runs that bypass the node, for the timeline
    task_stats.py       S  totals by function, and errors by kind
    resource_usage.py   S  measures the CPU time and peak memory of long runs
    slow_imports.py     S  reports slow imports, so that the driver can suggest `preload`
    stack_dump.py       S  lists running and queued work for the state API
    stalls.py           S  finds the actors whose waiting calls do not advance
    wait_edges.py       S  the edges of tasks and calls in the wait-for graph
    signals.py          S  finds the queued call that would signal a method's event
    log_prefix.py       S  prefixes printed lines with the name of their task or actor
    breakpoint_hook.py  S  makes breakpoint() wait for `zray-node debug`
    debugger.py         S  pdb over a Unix socket
"""
