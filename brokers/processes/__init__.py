"""The processes of this node: drivers and workers, how they come in, what they print.

What    Workers are forked from one zygote, so that a fresh one costs milliseconds.
Never   decides what a worker runs.

Files (P = pure state machine, S = does I/O):

    loop.py            S  descriptors to watch, the time, a way to wake the node
    worker_pool.py     S  zygote and worker processes: start, reap, lifelines
    hash_seed.py       S  one order of sets of strings in all workers of a cluster
    jobs.py            P  which driver a worker serves
    registry.py        S  the processes that are connected
    outbox.py          P  what a machine commands, and what it wants said, in order
    sender.py          S  what the node says to them, and by which way
    deferred_calls.py  S  calls that name what nobody has told of yet
    exit_status.py     S  how drivers ended, where their exit status alone tells
    handshake.py       S  new connections: HELLO, who may stay
    validation.py      P  a message of a process is held against its row
    outcomes.py        S  outcomes that the node itself reports
    log_forwarding.py  S  what workers print, on its way to drivers
    log_rotation.py    S  log files of a node that stays, bounded
"""
