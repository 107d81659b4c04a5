"""The node process and the GCS process, imported as zray.brokers.

A node schedules tasks, manages actors and objects, and talks to the other nodes. It never imports
zray.actors, the client or user code, and never unpickles a user's value.

Decisions are made by pure state machines (sans-IO), which import only each other and zray.protocol.
An I/O layer feeds them events and carries out their commands, so tests can run a whole cluster on a
simulated clock. Start with node.py, which has the event loop, and handlers/, which maps each
message to the code that handles it.

Packages:
    actor_manager/     the actor life cycle: placement, restarts, leases and fencing
    code/              finds the functions, classes and archives that nothing needs
    failover/          takes over a dead node's actors and lineage; recovers objects and actors
    gcs/               the Global Control Store: the cluster's tables and their server process
    gcs_client/        this node's session with the GCS, and its view of the tables
    handlers/          dispatches messages and commands, and cleans up after dead processes
    journals/          replicates the journals of actors, and keeps their catalog
    lineage/           the node's local tables, and the lineage log with its replication
    objects/           reference counting, the object store, spilling, lineage reconstruction
    peers/             cluster membership, validation of peer messages, and the message relay
    placement_groups/  reserves resource bundles on several nodes by two-phase commit
    processes/         local drivers and workers: fork, handshake and messages
    raft/              the Raft consensus algorithm, which replicates the GCS
    resources/         resource accounting, the load table, and node selection
    scheduling/        the task scheduler: queues, spillback, work stealing, worker leases
    state_api/         queries about the running system: status, state, health, deadlocks
    storage/           on-disk storage: LMDB, the write-ahead log, and append-only logs
    telemetry/         events, metrics, task statistics and the output of workers
    transfer/          moves objects between nodes in chunks

Files (P = pure state machine, S = does I/O):
    node.py              S  assembles the node and runs its event loop
    cluster.py           S  the node's links to other nodes, and its reaction when one is lost
    gcs_service.py       S  finds the GCS leader, joins the cluster, and hands over at a stop
    local_replica.py     S  starts a GCS process on a node that is to have a replica
    memory_monitor.py    S  samples free memory and worker sizes for the OOM policy
    draining.py          S  drains a node, so that it can leave without any loss
    version_follower.py  S  follows the cluster version, and tells the node's processes
    restart.py           S  restarts a node that was declared dead, under a new id
    node_process.py      S  opens the node's sockets and files, reports readiness, cleans up
    io_ports.py             the I/O resources that are injected into Node and Cluster
    __main__.py          S  the entry point of the node process and the GCS process
"""

# This package must not be confused with a user's own "brokers". Loading its files under two names
# would also create a second copy of every class, which isinstance() would not recognize.
if __name__ != "zray.brokers":
    raise ImportError(f"import zray.brokers, not {__name__}: this directory is part of zray")
