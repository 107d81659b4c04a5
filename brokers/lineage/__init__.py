"""What this node writes down: the events of its tasks, and the lineage of its objects.

What    Lineage is an append-only ledger for each job, events are a ring; other nodes keep copies
        of the lineage.
Never   holds up a task: what is written gathers, and leaves in batches.

Files (P = pure state machine, S = does I/O):

    local_tables.py     S  the tables of this node as it uses them: writes gathered, batches packed
    job_logs.py         S  a ledger for each job: what it has submitted
    replication.py      P  which nodes keep copies of this node's lineage, and what they lack
    replicas.py         S  the copies, sent and kept
    inherited_index.py  S  the copy of a dead node, read by who makes lost objects again
"""
