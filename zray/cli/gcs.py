"""`zray-node gcs`, which shows and changes the voters that replicate the GCS tables.

Voters are never chosen automatically, because only the operator knows which hosts will stay.
"""

import json
import time
from typing import Annotated, Any

import typer

from zray import errors
from zray.cli import backup, nodes
from zray.cli.options import Dir, Json
from zray.launch.admin_client import AdminClient

app = typer.Typer(
    name="gcs",
    description=(
        "Show or change the voters that replicate the GCS tables, and back up or recover the"
        " tables."
    ),
)

for _command in (backup.backup, backup.recover):
    app.command()(_command)

NodeArgument = Annotated[
    str,
    typer.Argument(
        metavar="NODE",
        description="A prefix of the node's id, its address, or self for the local node.",
    ),
]
_ADD_TIMEOUT_S = 20.0
_POLL_S = 0.05


@app.callback(invoke_without_command=True)
def show(context: typer.Context, directory: Dir = None, as_json: Json = False) -> None:
    """Show the leader, the replicas' lag, and how many failures the GCS can tolerate."""
    if context.invoked_subcommand is None:
        with AdminClient(nodes.running_directory(directory)) as client:
            _print(client.voters(), as_json=as_json)


@app.command()
def add(node: NodeArgument, directory: Dir = None, as_json: Json = False) -> None:
    """Make a node replicate the GCS tables, also after it restarts.

    It becomes a voter once there are three replicas, or five. Until then it is a learner, because
    two voters would both have to be alive.
    """
    with AdminClient(nodes.running_directory(directory)) as client:
        target = _find(client, node)
        rows = client.voters("add", bytes.fromhex(target))
        (address,) = (_address(row) for row in client.query("nodes") if row["NodeID"] == target)
        deadline = time.monotonic() + _ADD_TIMEOUT_S
        while address not in (row["address"] for row in rows):
            if time.monotonic() > deadline:
                raise errors.GcsUnavailableError(
                    f"node {target} has not started to replicate the tables after"
                    f" {_ADD_TIMEOUT_S:g} s: see its node.log"
                )
            time.sleep(_POLL_S)
            rows = client.voters()
        _print(rows, as_json=as_json)


@app.command()
def remove(node: NodeArgument, directory: Dir = None, as_json: Json = False) -> None:
    """Stop replicating the GCS tables on a node. The node keeps running tasks and actors."""
    _change("remove", node, directory, as_json=as_json)


@app.command()
def lead(node: NodeArgument, directory: Dir = None, as_json: Json = False) -> None:
    """Transfer the GCS leadership to a voter, for example before you stop the current leader."""
    _change("lead", node, directory, as_json=as_json)


def _change(op: str, target: str, directory: str | None, *, as_json: bool) -> None:
    with AdminClient(nodes.running_directory(directory)) as client:
        _print(client.voters(op, bytes.fromhex(_find(client, target))), as_json=as_json)


def _find(client: AdminClient, target: str) -> str:
    """Return the hex id of a node, or of the voter of a dead node."""
    known = client.query("nodes")  # The local node comes first.
    by_address: dict[str, str] = {row["address"]: row["voter_id"] for row in client.voters()}
    by_address |= {_address(row): row["NodeID"] for row in known}
    if target in by_address:
        return by_address[target]
    ids: list[str] = [row["NodeID"] for row in known]
    matches = ids[:1] if target == "self" else [n for n in ids if n.startswith(target.lower())]
    if len(matches) != 1:
        raise errors.OptionError(
            f"{len(matches)} nodes have an id that begins with {target!r}; there are"
            f" {', '.join(ids)}, and at addresses {', '.join(by_address)}",
            option="node",
        )
    return matches[0]


def _address(row: dict[str, Any]) -> str:
    from zray.net.addresses import endpoint

    return endpoint(row["NodeManagerAddress"], row["NodeManagerPort"]).removeprefix("tcp://")


def _print(rows: list[dict[str, Any]], *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(rows))
        return
    last = max(row["index"] for row in rows)
    for row in sorted(rows, key=lambda row: (row["role"] != "leader", row["address"])):
        behind = last - row["index"]
        state = "up to date" if not behind else f"{behind} entries behind"
        if row["silent_s"] > 1:
            state += f", silent for {row['silent_s']:.0f} s"
        typer.echo(f"{row['role']:8} {row['address']:24} {state}")
    typer.echo(fault_tolerance(rows))


def fault_tolerance(rows: list[dict[str, Any]]) -> str:
    """Return a sentence about the number of failures that the GCS can tolerate."""
    voters = [row for row in rows if row["role"] != "learner"]
    responsive = [row for row in voters if row["silent_s"] <= 1]
    spare = len(responsive) - (len(voters) // 2 + 1)
    if len(voters) == 1:
        missing = 3 - len(rows)
        more = f": start {missing} more with --voter" if missing > 0 else ""
        return f"the tables are lost with the leader's machine{more}"
    if spare < 0:
        return "no quorum: nothing can be written until a voter is back"
    if spare == 0:
        return "one more loss stops all writes, until a voter is back"
    return f"any {spare} of {len(voters)} may be lost" if spare > 1 else "any one may be lost"
