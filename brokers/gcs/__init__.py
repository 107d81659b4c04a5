"""The Global Control Store (GCS): the cluster metadata that survives the death of any process.

The GCS runs as a process of its own next to the head node, and next to every other voter. Nodes
send it commands, which it executes exactly once and commits in batches. It talks only to nodes,
never to drivers or workers, and never unpickles a value.

A request passes through server.py, raft_node.py, leader.py, state_machine.py and apply.py.

Files (P = pure state machine, S = does I/O):
    commands.py          P  the table of commands, and the validation of their fields
    apply.py             P  the command handlers: (state, fields, now) -> (result, writes)
    apply_deaths.py      P  the handlers that clean up after dead nodes, jobs and actors
    gc.py                P  selects the old rows of dead nodes, jobs and actors for pruning
    cluster_version.py   P  the protocol version that all members use, and its raise
    code_index.py        P  the index of stored code, and the deletion of unused entries
    state_machine.py     P  client sessions, exactly-once execution and batching
    requests.py          P  the queue of requests, with backpressure for slow clients
    load_reports.py      P  publishes the nodes' load reports to subscribers
    watches.py           P  sends the changes of key ranges to their watchers
    read_leases.py       P  read leases for the nodes' replicas of the subscriptions of topics
    leader.py            P  node leases, heartbeat timeouts, fencing and periodic cleanup
    fencing_time.py      P  the part of a lease in which a node may run actors
    snapshot.py          P  sends and receives Raft snapshots in chunks
    backup.py            P  reads a consistent backup in parts
    restore.py           S  founds a new cluster from a backup or from one voter's directory
    raft_node.py         S  connects Raft to the store and to the leader's logic
    server.py            S  the GCS process and its event loop
    heartbeat_thread.py  S  answers heartbeats while a commit waits for the disk
    proxied_clients.py   P  direct and proxied clients, and their flow control
    permissions.py       P  authorizes commands by the role of the sender's key
    wire.py              P  the wire format of messages between nodes and the GCS
    records.py           P  the stored records of actors, jobs and nodes
    standalone.py        P  runs the same commands on a node's local tables
"""
