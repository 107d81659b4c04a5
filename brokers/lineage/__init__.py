"""A node's local tables, and the lineage that lineage reconstruction needs to recover objects.

Each job has an append-only lineage log, which is replicated to other nodes. Writes are queued and
flushed in batches, so they never delay a task.

Files (P = pure state machine, S = does I/O):
    local_tables.py     S  the node's own tables, lineage and events, with batched writes
    job_logs.py         S  one lineage log per job, and the format of its records
    replication.py      P  chooses the nodes that replicate the lineage, and tracks their progress
    replicas.py         S  sends this node's lineage, and stores the replicas of other nodes'
    inherited_index.py  S  an index into a dead node's lineage, for its successor
"""
