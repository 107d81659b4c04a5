"""The options that several commands of `zray-node` share, with their help."""

from typing import Annotated

import typer

Json = Annotated[bool, typer.Option("--json", description="Print only JSON.")]
Dir = Annotated[
    str | None,
    typer.Option(
        "--dir", metavar="DIR", description="The node's directory. Default: the last node started."
    ),
]
Address = Annotated[
    str | None,
    typer.Option(
        metavar="zray://HOST:PORT",
        description="Connect to the cluster of this node, which may be on any machine.",
    ),
]
AddressKeys = Annotated[
    str | None,
    typer.Option(
        metavar="DIR",
        description="The key directory for --address, or none if the cluster has no keys.",
    ),
]

LineageBytes = Annotated[
    str | None,
    typer.Option(
        metavar="BYTES", description="Size limit of the lineage kept for each job. Default: 1GiB."
    ),
]
LineageCopies = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        description="Number of other nodes that keep a replica of the lineage. Default: 1.",
    ),
]

Head = Annotated[
    bool | None,
    typer.Option(
        "--head", description="Start a new cluster, with this node as its head.", show_default=False
    ),
]
Join = Annotated[
    str | None,
    typer.Option(metavar="HOST:PORT", description="Join the cluster of the node at this address."),
]
Bootstrap = Annotated[
    bool | None,
    typer.Option(
        "--bootstrap",
        description=(
            "With --join A,B,C: those nodes are voters, and create the cluster once all of them run"
            " and none has its tables."
        ),
        show_default=False,
    ),
]
Voter = Annotated[
    bool | None,
    typer.Option(
        "--voter",
        description=(
            "With --join: replicate the GCS tables. With two such nodes, the cluster survives"
            " the loss of its head."
        ),
        show_default=False,
    ),
]
LeaseS = Annotated[
    float | None,
    typer.Option(
        metavar="SECONDS",
        description="With --head: declare a node dead after this long without a heartbeat."
        " Default: 12.",
    ),
]
GraceS = Annotated[
    float | None,
    typer.Option(
        metavar="SECONDS",
        description=(
            "With --head: how long a node that can't reach the GCS keeps its actors. Default: 10."
        ),
    ),
]
Restore = Annotated[
    str | None,
    typer.Option(
        metavar="FILE",
        description="With --head: start the cluster with the tables from this backup.",
    ),
]
Host = Annotated[
    str | None,
    typer.Option(
        metavar="IP",
        description=(
            "Address to listen on for other nodes. Default: with --join, this machine's"
            " address on the route to that node; with --head, 127.0.0.1."
        ),
    ),
]
Port = Annotated[
    int | None,
    typer.Option(
        metavar="PORT", description="TCP port for messages from other nodes. Default: a free port."
    ),
]
BulkPort = Annotated[
    int | None,
    typer.Option(
        metavar="PORT", description="TCP port for object transfers. Default: a free port."
    ),
]
Advertise = Annotated[
    str | None,
    typer.Option(
        metavar="HOST[:PORT]",
        description=(
            "Address at which other nodes reach this one, if it differs from --host and --port"
            " (NAT)."
        ),
    ),
]
BulkAdvertise = Annotated[
    str | None,
    typer.Option(
        metavar="HOST[:PORT]",
        description="Like --advertise, for --bulk-port. Default: the host of --advertise.",
    ),
]
TransferLanes = Annotated[
    int | None,
    typer.Option(
        metavar="N",
        description="Most connections and threads that carry objects to one node. Default: half"
        " of the"
        " cores, from 1 to 8.",
    ),
]
EncryptObjects = Annotated[
    str | None,
    typer.Option(
        metavar="true|false",
        description="With false, large objects travel in the clear to nodes that chose it too."
        " Use it"
        " only on a trusted network. Default: true.",
    ),
]
DirectLinks = Annotated[
    str | None,
    typer.Option(
        metavar="true|false",
        description="With false, all calls between nodes pass through the nodes' own processes,"
        " which is"
        " slower. Default: true.",
    ),
]
DirectPort = Annotated[
    int | None,
    typer.Option(
        metavar="PORT",
        description="TCP port for direct links between callers and actors. Default: a free port.",
    ),
]
PlainPort = Annotated[
    int | None,
    typer.Option(
        metavar="PORT",
        description="With --encrypt-objects false: TCP port for those objects. Default: a free"
        " port.",
    ),
]
Keys = Annotated[
    str | None,
    typer.Option(
        metavar="DIR",
        description=(
            "The cluster's key directory; a head creates it if needed. Default:"
            " ~/.zray/cluster. With none, the cluster is limited to this machine and open to"
            " all its users."
        ),
    ),
]
Labels = Annotated[
    str | None,
    typer.Option(
        metavar="NAME=VALUE,…", description="Labels by which tasks and actors can select this node."
    ),
]
Preload = Annotated[
    list[str] | None,
    typer.Option(
        metavar="MODULE,…",
        description="Modules to import once, before workers are forked, such as torch.",
    ),
]
ObjectStoreMemory = Annotated[
    str | None,
    typer.Option(
        metavar="BYTES", description="Size of the shared-memory object store, such as 2GiB."
    ),
]
SpillDirectory = Annotated[
    str | None,
    typer.Option(
        metavar="DIR", description="Directory to which objects are spilled when the store is full."
    ),
]
NewNodeDir = Annotated[
    str | None,
    typer.Option(
        "--dir",
        metavar="DIR",
        description=(
            "Directory for the node's sockets, logs and tables. Default: a temporary one for"
            " your user."
        ),
    ),
]
Block = Annotated[
    bool,
    typer.Option(
        "--block", description="Stay in the foreground until the node exits; Ctrl-C stops it."
    ),
]
Ephemeral = Annotated[
    bool,
    typer.Option(
        "--ephemeral",
        description="With --join: run in the foreground until the node leaves, and keep no files.",
    ),
]
DrainS = Annotated[
    float | None,
    typer.Option(metavar="SECONDS", description="How long a node drains on SIGTERM. Default: 25."),
]
Memory = Annotated[
    str | None, typer.Option(metavar="BYTES", description="Memory to offer, such as 8GiB.")
]
Resources = Annotated[
    str | None,
    typer.Option(metavar="JSON", description="""Custom resources, such as '{"license": 2}'."""),
]
Env = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=VALUE",
        description="A variable of the program and its workers. NAME alone copies yours."
        " Repeatable.",
    ),
]
RuntimeEnv = Annotated[
    str | None,
    typer.Option(
        "--runtime-env",
        "--runtime-env-json",
        metavar="JSON|FILE",
        description="The runtime_env of the program and its workers: JSON, or a JSON or YAML file.",
    ),
]
WorkingDir = Annotated[
    str | None,
    typer.Option(
        metavar="DIR", description="The directory to run in, of which workers get a copy."
    ),
]
JobId = Annotated[
    str, typer.Argument(metavar="ID", description="The id of a job, or a prefix of it.")
]
