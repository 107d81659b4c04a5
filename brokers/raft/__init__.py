"""The Raft consensus algorithm, independent of the state that it replicates.

Start with raft.py. brokers/gcs/raft_node.py connects it to the disk, the network and the GCS.

Files (P = pure state machine, S = does I/O):
    configuration.py  P  the voters and learners, and the policy for membership changes
    raft.py           P  leader election, log replication, ReadIndex and leadership transfer
    progress.py       P  the leader's replication state for each follower
    messages.py       P  the wire format of Raft messages
    log.py            P  the in-memory tail of the log, and its compaction
"""
