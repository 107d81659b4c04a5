"""The cluster's tables as a file, and a new cluster of what is left of an old one.

What    `zray-node gcs backup` and `recover`.
Never   begins a second cluster beside one that may still answer.
"""

from __future__ import annotations

import json
from typing import Annotated

import typer

from zray import errors
from zray.cli import nodes, restore
from zray.cli.options import Dir, Json, Keys
from zray.host.backup_file import BackupFile
from zray.launch.admin_client import Observer
from zray.launch.discovery import NO_KEYS

_TRIES = 3
_ANSWER_S = 2.0


def backup(
    file: Annotated[str, typer.Argument(metavar="FILE", help="It is replaced as a whole.")],
    directory: Dir = None,
    as_json: Json = False,
) -> None:
    """Write all that the nodes share into a file, while they go on writing."""
    try:
        with Observer(nodes.running(directory)) as observer:
            parts, nbytes = _written(observer, file)
    except OSError as error:
        raise errors.GcsUnavailableError(f"{file} can't be written: {error.strerror}") from error
    if as_json:
        typer.echo(json.dumps({"file": file, "parts": parts, "bytes": nbytes}))
    else:
        typer.echo(f"{file} has the cluster's tables, {nbytes / 1e6:.1f} MB")


def _written(observer: Observer, file: str) -> tuple[int, int]:
    for tries_left in reversed(range(_TRIES)):
        with BackupFile(file) as kept:
            try:
                parts, place = 0, b""
                while place or not parts:
                    place, part = observer.backup(place)
                    kept.add(part)
                    parts += 1
            except errors.GcsError:
                # More was changed meanwhile than is remembered, or another node leads.
                if not tries_left:
                    raise
            else:
                return parts, kept.finish()
    raise AssertionError("the last try returns or raises")


def recover(
    directory: Annotated[
        str, typer.Argument(metavar="DIR", help="Of a node that had the tables, and has ended.")
    ],
    keys: Keys = None,
    as_json: Json = False,
) -> None:
    """Begin a new cluster with the tables of one node, when most that had them are gone for good.

    All nodes, jobs and actors of the old cluster are ended. What was written last may be missing.
    """
    found = restore.do("look", directory)
    refuse_majority(found["voters"], keys)
    found = restore.do("recover", directory)
    if as_json:
        typer.echo(json.dumps(found))
        return
    unsure = found["last"] - found["committed"]
    typer.echo(f"{directory} has the tables up to entry {found['last']}.")
    if len(found["voters"]) > 1:
        typer.echo("What others have written after that is lost.")
    if unsure:
        typer.echo(f"Of the last {unsure} it is not known whether they were answered; they count.")
    typer.echo(
        "Never start the other nodes that had the tables in their old directories together again:"
        " they would go on with the old cluster.\n"
        f"Now: zray-node start --head --dir {directory}"
    )


def refuse_majority(voters: list[str], keys: str | None) -> None:
    """Raise GcsError where enough voters answer that the old cluster can go on.

    Args:
        voters: "tcp://HOST:PORT" of all that vote, the one to be recovered among them.
        keys: folder of the cluster's keys; None: the default one; "none": it has none.
    """
    if len(voters) < 2:
        return
    from zray.net.connectivity_check import troubles
    from zray.net.curve import ClusterKeys, Role

    shown = None if keys == NO_KEYS else ClusterKeys.load(keys)
    found = troubles(voters, shown, Role.NODE, _ANSWER_S)
    living = [each.removeprefix("tcp://") for each in voters if each not in found]
    # The one to be recovered would be one of them again.
    if len(living) + 1 > len(voters) // 2:
        raise errors.GcsError(
            f"{', '.join(living)} of the {len(voters)} nodes that have the tables can be reached:"
            " start this one as always, and the cluster goes on"
        )
