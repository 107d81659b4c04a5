"""What holds although a handler, a finalizer or an exception may come between any two steps.

What    Ctrl-C, a time limit that raises and the collector also strike in the midst of our own work.
Never   blocks a signal: the program's own handlers run when they would.

    atomic.py          steps that no exception can split
    locks.py          locks that outlive the call that took them
    reentrancy.py  whether user code has come in the middle of a client's own work
"""
