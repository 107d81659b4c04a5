"""Executes tasks.

Files (P = pure state machine, S = does I/O):

    task_executor.py      S  tasks, in the main thread
    invocation.py         S  one task: arguments, the call, retries, outcomes
    claimed_range.py      P  items of a range that were claimed together, and how far they go
    process_state.py      S  undoes what a task has changed of its process
    cancellation.py       S  KeyboardInterrupt in a cancelled task, and nowhere else
    requeue.py            S  what lies behind a long task of a lease holder goes back
    prefetch.py           S  arguments of tasks that wait, asked for ahead
    blocked_detection.py  S  whether what runs here waits, without a thread that says so
"""
