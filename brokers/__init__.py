"""The node process and the tables of the GCS, imported as zray.brokers.

What    Everything that runs in a node: it takes calls in, places them, and keeps the books.
Never   imports zray.actors, the client or user code; unpickles a byte of a user's value.
Spec    docs/explanation/architecture.md.

Each room has one subject, and a map of its files in its __init__.py:

    questions/      what people ask: status, state, why, health
    groups/         placement groups
    dispatching/    actors: where they live, until when, what callers are told
    scheduling/     tasks: which worker runs what; workers lent and borrowed
    objects/        who refers to what, where it lies, shared memory, spilling
    records/        what this node writes down: events, lineage
    gcs_client/     this node's session with the GCS, the Global Control Store
    links/          other nodes: who is there, who may say what
    gcs/            the GCS: what a cluster knows, whoever of it dies
    processes/      drivers and workers, their door, what they print
    transfer/       chunks of objects between nodes
    disk/           LMDB and ledgers
    capacity/       amounts, bundles, load, placement

What ties them together (P = pure machine, S = shell):

    node.py         S  the order of one wake: messages in, machines, commands out
    calls.py        S  rules of calls from the unix streams
    mailbox.py      S  rules of messages from the inbox
    commands.py     S  what a machine's command does
    lost_objects.py S  which task made an object, and that it runs again
    adoptions.py    S  living actors of dead homes, which go on under the successor
    inherited_actors.py S the actors of dead homes, for their successor
    inherited_lineage.py S the tasks behind the objects of dead homes, for their successor
    ends.py         S  what follows from the end of a process
    owners.py       S  the detached actors that own work here, and what follows from their end
    workers_memory.py S how much memory is left, and which worker has it
    cluster.py      S  the links to other nodes, and what follows when one is lost
    cluster_gcs.py  S  where the GCS is, the session with it, the process beside this node
    tables_keeper.py S whether this node has the cluster's tables; starts that process
    link_calls.py   S  rules of messages from other nodes
    parts.py           the parts of a node by name, for those functions
    outside.py         what of a node reaches out of its process, by name
    draining.py     S  a node that is to leave without anybody's loss
    next_life.py    S  a node that was declared dead comes back as another one
    node_process.py S  start, report and end of the process around it
    __main__.py     S  argument parsing; starts the node

The machines import each other and zray.protocol, and nothing that has a clock or a socket.
"""

# A user's own folder "brokers" must never meet this one, and loading one file under two
# names would give every class in it a twin that isinstance does not recognise.
if __name__ != "zray.brokers":
    raise ImportError(f"import zray.brokers, not {__name__}: this folder is part of zray")
