"""Options that several commands of zray-node take.

What    Each with its help, under the name of its type.
Never   does what they say.
"""

from __future__ import annotations

from typing import Annotated

import typer

Json = Annotated[bool, typer.Option("--json", help="Print JSON and nothing else.")]
Dir = Annotated[
    str | None,
    typer.Option(
        "--dir", metavar="DIR", help="The node's directory. Default: the last node started."
    ),
]
Address = Annotated[
    str | None,
    typer.Option(metavar="zray://HOST:PORT", help="A node of a cluster, on any machine."),
]
AddressKeys = Annotated[
    str | None, typer.Option(metavar="DIR", help="That cluster's keys, or none.")
]

LineageBytes = Annotated[
    str | None, typer.Option(metavar="BYTES", help="Lineage to keep for each job. Default: 1GiB.")
]
LineageCopies = Annotated[
    int | None, typer.Option(metavar="N", help="Other nodes that keep a copy. Default: 1.")
]

Head = Annotated[
    bool | None, typer.Option("--head", help="Be the first node of a cluster.", show_default=False)
]
Join = Annotated[
    str | None, typer.Option(metavar="HOST:PORT", help="Join the cluster of the node there.")
]
Voter = Annotated[
    bool | None,
    typer.Option(
        "--voter",
        help="Keep the cluster's tables too. With two such nodes it outlives its first one.",
        show_default=False,
    ),
]
LeaseS = Annotated[
    float | None,
    typer.Option(
        metavar="SECONDS",
        help="With --head: a node that is silent for this long is dead. Default: 2.",
    ),
]
GraceS = Annotated[
    float | None,
    typer.Option(
        metavar="SECONDS",
        help="With --head: how long a node that can't reach the GCS keeps its actors. Default: 10.",
    ),
]
Restore = Annotated[
    str | None,
    typer.Option(metavar="FILE", help="With --head: begin with the tables of this backup."),
]
Host = Annotated[
    str | None,
    typer.Option(
        metavar="IP",
        help="Where other nodes reach this one. Default: the way to who is joined; of a head, this"
        " machine only.",
    ),
]
Port = Annotated[int | None, typer.Option(help="Its TCP port. Default: one that is free.")]
BulkPort = Annotated[
    int | None,
    typer.Option(help="TCP port that objects are sent to. Default: one that is free."),
]
Advertise = Annotated[
    str | None,
    typer.Option(metavar="HOST[:PORT]", help="What to tell others where that differs (NAT)."),
]
BulkAdvertise = Annotated[
    str | None,
    typer.Option(metavar="HOST[:PORT]", help="The same of --bulk-port. Default: that host."),
]
Keys = Annotated[
    str | None,
    typer.Option(
        metavar="DIR",
        help="The cluster's keys; a head makes them. Default: ~/.zray/cluster. none: this machine"
        " only, open to all its users.",
    ),
]
Labels = Annotated[
    str | None, typer.Option(metavar="NAME=VALUE,…", help="What programs may choose it by.")
]
