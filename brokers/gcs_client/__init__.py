"""A node's side of the Global Control Store: its session, its tables and its GCS process.

In a cluster the GCS runs next to the head node and the other voters, and the remaining nodes reach
it through the leader's node. A standalone node uses local tables instead. The meaning of each
command is defined in brokers/gcs/.

Files (P = pure state machine, S = does I/O):
    bootstrap.py            P  decides when the initial voters create their cluster
    session.py              P  a client session: requests, retransmission and heartbeats
    leader_tracker.py       P  tracks the current GCS leader and the voters
    admin.py                P  lists, adds and removes voters for an operator
    add_member.py           P  adds this node's GCS process to the Raft configuration
    leadership_transfer.py  P  hands over the leadership and the vote before the node stops
    successor.py            P  registers this node's failover successor with the GCS
    watches.py              P  follows key ranges without missing a change
    topic_index.py          P  the subscriptions by topic, with the changes that publishers need
    topic_replica.py        P  this node's replica of the subscriptions of topics
    acl.py                  S  keeps the authorized keys in sync with their row in the GCS
    connection.py           S  drives the session from the node's loop and routes it to the leader
    shared_tables.py        S  the interface of the shared tables, and its standalone form
    tables.py               S  the shared tables of a cluster, backed by the GCS
    function_table.py       S  fetches and serves function code between nodes
    process.py              S  starts, supervises and restarts this node's GCS process
    watchdog.py             P  decides when a silent GCS process is replaced
    proxy.py                S  proxies the sessions of other nodes to this node's GCS process
    raft_transport.py       S  carries Raft messages between the nodes of the voters
    frames.py               P  fragments and reassembles large GCS frames
"""
