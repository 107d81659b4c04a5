"""The life cycle of worker processes.

Files (P = pure state machine, S = does I/O):

    zygote.py           S  has imported everything and made no socket; forks a worker in 2 ms
    bootstrap.py        S  how a worker begins: in a fork of it, or in an interpreter of its own
    lease_fencing.py    S  stops workers whose lease is over, as when their node is cut off
    reaper.py           S  ends what the tasks of a dead worker have started
    worker_process.py   S  a worker process as such a place: its code, its environment, its end
    forked_children.py  S  ends a copy of the worker that comes back out of a task
"""
