"""The Raft consensus algorithm, independent of the state that it replicates.

Files (P = pure state machine, S = does I/O):

    configuration.py  P  who votes on what the tables have
    raft.py           P  who leads the voters, and what is committed
    progress.py       P  what the leader knows of each other voter
    messages.py       P  messages between voters, packed and checked
    log.py            P  the last entries of a log, in memory
"""
