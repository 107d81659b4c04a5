"""The processes of this node: drivers and workers, how they come in, what they print.

What    Workers are forked from one zygote, so that a fresh one costs milliseconds.
Never   decides what a worker runs.

Map (P = pure machine, S = shell)

    loop.py         S  descriptors to watch, the time, a way to wake the node
    workers.py      S  zygote and worker processes: start, reap, lifelines
    hash_seed.py    S  one order of sets of strings in all workers of a cluster
    jobs.py         P  which driver a worker serves
    peers.py        S  the processes that are connected
    outbox.py       P  what a machine commands, and what it wants said, in order
    post.py         S  what the node says to them, and by which way
    early_calls.py  S  calls that name what nobody has told of yet
    exits.py        S  how drivers ended, where their exit status alone tells
    reception.py    S  new connections: HELLO, who may stay
    checks.py       P  a message of a process is held against its row
    outcomes.py     S  outcomes that the node itself reports
    repeated_lines.py P equal ones that follow each other are counted
    printed_lines.py S what workers print, on its way to drivers
    output.py       S  log files of a node that stays, bounded
"""
