"""The node's shared memory, as every process sees it.

What    segment.py: one sealed memory file, mapped writable for producers. views.py: a view for
        each reader, who may write to it and is alone to see that; cow_mapping.py: how;
        views.py: what a forked child reads stays; client_locks.py: what a disconnected
        client reads stays. Which bytes belong to whom is decided elsewhere
        (brokers/objects/allocator.py). fallback_allocation.py: extents that have no room in it.
        memfd.py: the files; available_memory.py: how much memory the machine and its control
        groups have left. lease_table.py: until when actors of which home may run here.
        started_calls.py: which calls of actors have begun in each worker, for who finds it dead;
        at_most_once.py: the same of tasks that must not run twice, and their outcomes. journal.py:
        what an actor needs to come back as it was; journal_reader.py: how that is read.
Never   knows what the bytes mean.
"""
