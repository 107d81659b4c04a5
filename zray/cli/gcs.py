"""`zray-node gcs`: which nodes share the cluster's tables, and which of them leads.

What    Shows how far each is and what one more loss would cost; adds one, takes one out, or has it
        lead.
Never   decides by itself who is to have the tables: people choose machines that are to stay.
"""

from __future__ import annotations

import json
import time
from typing import Annotated, Any

import typer

from zray import errors
from zray.cli import backup, nodes
from zray.cli.options import Dir, Json
from zray.launch.admin_client import Observer

app = typer.Typer(
    name="gcs",
    help="Show the nodes that share the cluster's tables, add one, take one out, or have it lead.",
)

for _command in (backup.backup, backup.recover):
    app.command()(_command)

Which = Annotated[
    str,
    typer.Argument(metavar="NODE", help="The beginning of its id, or its address, or: self"),
]
_ADDED_S = 20.0
_POLL_S = 0.05


@app.callback(invoke_without_command=True)
def show(context: typer.Context, directory: Dir = None, as_json: Json = False) -> None:
    """Show who leads, how far the others are, and what may still be lost."""
    if context.invoked_subcommand is None:
        with Observer(nodes.running(directory)) as observer:
            _print(observer.voters(), as_json=as_json)


@app.command()
def add(node: Which, directory: Dir = None, as_json: Json = False) -> None:
    """Have a node share the tables as well, also after its next start.

    It gets a vote when there are three, or five: of two, both would have to live.
    """
    with Observer(nodes.running(directory)) as observer:
        wanted = _find(observer, node)
        rows = observer.voters("add", bytes.fromhex(wanted))
        (address,) = (_address(row) for row in observer.ask("nodes") if row["NodeID"] == wanted)
        deadline = time.monotonic() + _ADDED_S
        while address not in (row["address"] for row in rows):
            if time.monotonic() > deadline:
                raise errors.GcsUnavailableError(
                    f"node {wanted} has not taken the tables in {_ADDED_S:g} s: see its node.log"
                )
            time.sleep(_POLL_S)
            rows = observer.voters()
        _print(rows, as_json=as_json)


@app.command()
def remove(node: Which, directory: Dir = None, as_json: Json = False) -> None:
    """Have a node share the tables no more; it goes on running work."""
    _change("remove", node, directory, as_json=as_json)


@app.command()
def lead(node: Which, directory: Dir = None, as_json: Json = False) -> None:
    """Have the tables led from this node, as before its present leader is to leave."""
    _change("lead", node, directory, as_json=as_json)


def _change(op: str, wanted: str, directory: str | None, *, as_json: bool) -> None:
    with Observer(nodes.running(directory)) as observer:
        _print(observer.voters(op, bytes.fromhex(_find(observer, wanted))), as_json=as_json)


def _find(observer: Observer, wanted: str) -> str:
    """Return the id of a node, or of the GCS process beside one that is dead, in hex."""
    known = observer.ask("nodes")  # The one here is the first.
    at: dict[str, str] = {row["address"]: row["voter_id"] for row in observer.voters()}
    at |= {_address(row): row["NodeID"] for row in known}
    if wanted in at:
        return at[wanted]
    ids: list[str] = [row["NodeID"] for row in known]
    found = ids[:1] if wanted == "self" else [n for n in ids if n.startswith(wanted.lower())]
    if len(found) != 1:
        raise errors.OptionError(
            f"{len(found)} nodes have an id that begins with {wanted!r}; there are"
            f" {', '.join(ids)}, and at addresses {', '.join(at)}",
            option="node",
        )
    return found[0]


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
        state = "has all" if not behind else f"{behind} entries behind"
        if row["silent_s"] > 1:
            state += f", silent for {row['silent_s']:.0f} s"
        typer.echo(f"{row['role']:8} {row['address']:24} {state}")
    typer.echo(verdict(rows))


def verdict(rows: list[dict[str, Any]]) -> str:
    """Return in a sentence what the loss of nodes would cost."""
    voters = [row for row in rows if row["role"] != "learner"]
    heard = [row for row in voters if row["silent_s"] <= 1]
    spare = len(heard) - (len(voters) // 2 + 1)
    if len(voters) == 1:
        missing = 3 - len(rows)
        more = f": start {missing} more with --voter" if missing > 0 else ""
        return f"the tables are lost with the leader's machine{more}"
    if spare < 0:
        return "too few answer: nothing can be written until one is back"
    if spare == 0:
        return "one more loss stops all writes, until one is back"
    return f"any {spare} of {len(voters)} may be lost" if spare > 1 else "any one may be lost"
