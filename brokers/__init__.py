"""The node process and the tables of the GCS, imported as zray.brokers.

What    Everything that runs in a node: it takes calls in, places them, and keeps the books.
Never   imports zray.actors, the client or user code; unpickles a byte of a user's value.
Spec    docs/explanation/architecture.md.

The machines import each other and zray.protocol, and nothing that has a clock or a socket.

Files (P = pure state machine, S = does I/O):

    actor_manager/
    failover/
    gcs/
    gcs_client/
    handlers/
    lineage/
    objects/
    peers/
    placement_groups/
    processes/
    raft/
    resources/
    scheduling/
    state_api/
    storage/
    telemetry/
    transfer/
    node.py            S  the order of one wake: messages in, machines, commands out
    memory_monitor.py  S  how much memory is left, and which worker has it
    cluster.py         S  the links to other nodes, and what follows when one is lost
    gcs_service.py     S  where the GCS is, the session with it, the process beside this node
    interfaces.py         the parts of a node by name, for those functions
    io_ports.py           what of a node reaches out of its process, by name
    local_replica.py        S  whether this node has the cluster's tables; starts that process
    draining.py        S  a node that is to leave without anybody's loss
    restart.py         S  a node that was declared dead comes back as another one
    node_process.py    S  start, report and end of the process around it
    __main__.py        S  argument parsing; starts the node
"""

# A user's own folder "brokers" must never meet this one, and loading one file under two
# names would give every class in it a twin that isinstance does not recognise.
if __name__ != "zray.brokers":
    raise ImportError(f"import zray.brokers, not {__name__}: this folder is part of zray")
