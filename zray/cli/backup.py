"""`zray-node gcs backup` and `zray-node gcs recover`."""

from __future__ import annotations

import json
import os
from typing import Annotated

import typer

from zray import errors
from zray.cli import nodes, restore
from zray.cli.options import Dir, Json, Keys
from zray.host.backup_file import BackupFile
from zray.journal.journal_files import JournalPart
from zray.launch.admin_client import AdminClient
from zray.launch.discovery import NO_KEYS
from zray.protocol.journal_records import BACKUP_PART, JournalRecord
from zray.protocol.packing import packb

_ATTEMPTS = 3
_CONNECT_TIMEOUT_S = 2.0


def backup(
    file: Annotated[
        str, typer.Argument(metavar="FILE", help="The file to write. It is replaced atomically.")
    ],
    directory: Dir = None,
    as_json: Json = False,
) -> None:
    """Write a consistent backup of the GCS tables and of durable actors, while the cluster runs."""
    try:
        with AdminClient(nodes.running_directory(directory)) as client:
            parts, nbytes, omitted = _write_backup(client, file)
    except OSError as error:
        raise errors.GcsUnavailableError(f"{file} can't be written: {error.strerror}") from error
    for label in omitted:
        typer.echo(f"zray-node: the backup lacks {label}: no node with its journal runs", err=True)
    if as_json:
        typer.echo(json.dumps({"file": file, "parts": parts, "bytes": nbytes, "omitted": omitted}))
    else:
        typer.echo(f"wrote a backup of the cluster's tables to {file}, {nbytes / 1e6:.1f} MB")


def _write_backup(client: AdminClient, file: str) -> tuple[int, int, list[str]]:
    for tries_left in reversed(range(_ATTEMPTS)):
        with BackupFile(file) as backup_file:
            try:
                # The list precedes the tables, so that they have the code of all its actors.
                journals = client.query("durable_journals")
                parts, cursor = 0, b""
                while cursor or not parts:
                    cursor, part = client.backup(cursor)
                    backup_file.add(part)
                    parts += 1
                for packed, holders in journals:
                    parts += _add_journal(client, backup_file, packed, holders[0]) if holders else 0
            except errors.ClusterError:
                # The snapshot has outlived the GCS's change history, the leader has changed, or a
                # journal has moved.
                if not tries_left:
                    raise
            else:
                omitted = [JournalRecord.unpack(each).label for each, at in journals if not at]
                return parts, backup_file.finish(), omitted
    raise AssertionError("the last try returns or raises")


def _add_journal(client: AdminClient, backup_file: BackupFile, packed: bytes, node: bytes) -> int:
    """Copy a journal from a node as replication does, and return the number of parts."""
    record = JournalRecord.unpack(packed)
    parts = file = end = 0
    source = {"node": node, "key": record.key, "actor": record.actor, "token": os.urandom(16)}
    while True:
        fields = client.query("journal_part", **source, index=parts, file=file, end=end)
        backup_file.add(packb((BACKUP_PART, [packed, *fields])))
        part = JournalPart(*fields)
        parts, file, end = parts + 1, part.file, part.end
        if part.page:
            return parts


def recover(
    directory: Annotated[
        str, typer.Argument(metavar="DIR", help="The directory of a stopped node that was a voter.")
    ],
    keys: Keys = None,
    as_json: Json = False,
) -> None:
    """Start over from one voter's tables, after a majority of the voters is permanently lost.

    All nodes, jobs and actors of the old cluster are marked as ended. The most recent writes may be
    missing.
    """
    result = restore.run("look", directory)
    refuse_if_quorum(result["voters"], keys)
    result = restore.run("recover", directory)
    if as_json:
        typer.echo(json.dumps(result))
        return
    uncommitted = result["last"] - result["committed"]
    typer.echo(f"{directory} has the tables up to entry {result['last']}.")
    if len(result["voters"]) > 1:
        typer.echo("Any later writes of the other voters are lost.")
    if uncommitted:
        typer.echo(f"The last {uncommitted} may not have been committed; they are kept.")
    typer.echo(
        "Never start the other voters in their old directories together again: they would resume"
        " the old cluster.\n"
        f"Now: zray-node start --head --dir {directory}"
    )


def refuse_if_quorum(voters: list[str], keys: str | None) -> None:
    """Raise GcsError if enough voters answer that the old cluster could still reach a quorum.

    Args:
        voters: the endpoints of all voters, including the one to recover.
        keys: the key directory; None for the default, or "none" if the cluster has no keys.
    """
    if len(voters) < 2:
        return
    from zray.net.connectivity_check import handshake_errors
    from zray.net.curve import ClusterKeys, Role

    cluster_keys = None if keys == NO_KEYS else ClusterKeys.load(keys)
    failures = handshake_errors(voters, cluster_keys, Role.NODE, _CONNECT_TIMEOUT_S)
    reachable = [each.removeprefix("tcp://") for each in voters if each not in failures]
    # The voter to recover would count towards the quorum too.
    if len(reachable) + 1 > len(voters) // 2:
        raise errors.GcsError(
            f"{', '.join(reachable)} of the {len(voters)} voters can be reached: start this"
            " node normally, and the cluster continues"
        )
