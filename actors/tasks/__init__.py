"""Executes tasks in a worker's main thread.

Files (P = pure state machine, S = does I/O):
    task_executor.py      S  runs ranges of tasks in steps and sends their outcomes
    invocation.py         S  runs one task: arguments, retries and outcomes
    claimed_range.py      P  the items of one step, and the progress through them
    loaded_functions.py   P  unloads the least recently used functions
    process_state.py      S  undoes a task's changes to its process
    cancellation.py       S  raises KeyboardInterrupt in a cancelled task
    requeue.py            S  returns leased tasks that are stuck behind a long one
    prefetch.py           S  fetches the arguments of queued tasks ahead of time
    blocked_detection.py  S  detects from CPU usage that a task is blocked
"""
