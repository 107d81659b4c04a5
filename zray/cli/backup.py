"""`zray-node gcs backup` and `zray-node gcs recover`."""

import contextlib
import json
import os
import time
from functools import partial
from typing import Annotated, NamedTuple

import typer

from zray import errors
from zray.cli import nodes, restore
from zray.cli.options import Dir, Json, Keys
from zray.host.backup_file import BackupFile
from zray.journal.journal_files import JournalPart
from zray.launch.admin_client import AdminClient
from zray.launch.discovery import NO_KEYS
from zray.protocol.journal_records import BACKUP_PART, OMITTED_PART, JournalRecord
from zray.protocol.packing import packb

_ATTEMPTS = 5
_NODES_WAIT_S, _POLL_S = 30.0, 0.5
_RENEW_S = 10.0
"""The nodes delete the marks of a backup that has been silent for a minute."""
_CONNECT_TIMEOUT_S = 2.0


def backup(
    file: Annotated[
        str,
        typer.Argument(metavar="FILE", description="The file to write. It is replaced atomically."),
    ],
    directory: Dir = None,
    as_json: Json = False,
) -> None:
    """Back up the GCS tables and a consistent cut of the durable actors, which pause briefly."""
    try:
        with AdminClient(nodes.running_directory(directory)) as client:
            written = _write_backup(client, file)
    except OSError as error:
        raise errors.GcsUnavailableError(f"{file} can't be written: {error.strerror}") from error
    for label in written.omitted:
        typer.echo(f"zray-node: the backup lacks {label}: no node with its journal runs", err=True)
    if as_json:
        typer.echo(json.dumps({"file": file, **written._asdict()}))
    else:
        typer.echo(
            f"wrote a backup of the cluster's tables to {file}, {written.bytes / 1e6:.1f} MB"
        )


class _Written(NamedTuple):
    parts: int
    bytes: int
    omitted: list[str]
    paused_s: float


def _write_backup(client: AdminClient, file: str) -> _Written:
    for tries_left in reversed(range(_ATTEMPTS)):
        with BackupFile(file) as backup_file:
            _await_nodes(client)
            try:
                with contextlib.closing(_Attempt(client, backup_file)) as attempt:
                    return attempt.write()
            except errors.NodeDiedError:
                raise
            except errors.ClusterError as error:
                # The cut was not held, a node has left, or the snapshot of the tables has outlived
                # the GCS's change history.
                if not tries_left:
                    raise errors.ClusterError(f"no backup was written: {error}") from None
    raise AssertionError("the last try returns or raises")


def _await_nodes(client: AdminClient) -> None:
    """Wait until each node answers or is declared dead, so that a silent one prolongs no pause."""
    deadline = time.monotonic() + _NODES_WAIT_S
    while True:
        try:
            client.query("backup", step="prepare")
        except errors.NodeDiedError:
            raise
        except errors.ClusterError as error:
            if time.monotonic() > deadline:
                raise errors.ClusterError(f"no backup was written: {error}") from None
            time.sleep(_POLL_S)
        else:
            return


class _Attempt:
    """Takes one cut (brokers/journals/backup_cut.py), and writes it with the GCS tables."""

    def __init__(self, client: AdminClient, backup_file: BackupFile) -> None:
        self._client, self._file = client, backup_file
        self._ask = partial(client.query, "backup", token=os.urandom(16))
        self._parts = 0
        self._renewed_at = time.monotonic()

    def write(self) -> _Written:
        # The cut precedes the tables, so that they have the code of all its actors.
        paused_s, sources = self._ask(step="cut")
        cursor = b""
        while cursor or not self._parts:
            cursor, part = self._client.backup(cursor)
            self._add(part)
        omitted = []
        for packed, node in sources:
            if node:
                self._add_journal(packed, node)
            else:
                omitted.append(JournalRecord.unpack(packed))
        self._add(packb((OMITTED_PART, [each.key for each in omitted])))
        labels = [each.label for each in omitted]
        return _Written(self._parts, self._file.finish(), labels, round(paused_s, 4))

    def _add_journal(self, packed: bytes, node: bytes) -> None:
        actor = JournalRecord.unpack(packed).actor
        while True:
            fields = self._ask(step="read", node=node, actor=actor)
            if fields is None:  # The node is still copying its shards.
                self._renew_if_due()
                continue
            self._add(packb((BACKUP_PART, [packed, *fields])))
            if JournalPart(*fields).page:
                return

    def _add(self, part: bytes) -> None:
        self._file.add(part)
        self._parts += 1
        self._renew_if_due()

    def _renew_if_due(self) -> None:
        if time.monotonic() > self._renewed_at + _RENEW_S:
            # If the backup still needs a node that has failed, the next read from it says so.
            with contextlib.suppress(errors.ClusterError):
                self._ask(step="renew")
            self._renewed_at = time.monotonic()

    def close(self) -> None:
        with contextlib.suppress(errors.ZrayError):  # The marks expire by themselves.
            self._ask(step="discard")


def recover(
    directory: Annotated[
        str,
        typer.Argument(
            metavar="DIR", description="The directory of a stopped node that was a voter."
        ),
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
