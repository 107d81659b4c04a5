"""Logs, events, statistics and debugging of a worker.

Files (P = pure state machine, S = does I/O):

    events.py           S  what ran here past the node, on its way to the timeline
    task_stats.py       S  sums of that by function, and what was raised
    resource_usage.py   S  CPU time and memory of what runs long
    stack_dump.py       S  what runs and waits here, for people who ask
    log_prefix.py       S  the names of tasks and actors before what they print
    breakpoint_hook.py  S  breakpoint() waits for `zray-node debug`
    debugger.py         S  what it opens
"""
