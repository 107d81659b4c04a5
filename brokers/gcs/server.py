"""The GCS process: one poll loop round the voter.

What    ``python -m zray.brokers gcs --dir DIR --bind ENDPOINT --ready-fd N``. Each wake drains the
        endpoint, does everything in one commit and sends the answers; what arrives during the
        commit is the next batch. Changes go to each watcher by the same way as its answers and not
        by XPUB, which drops silently at its bound: here a refused send leaves the watcher at its
        place in the history. Only this machine reaches it: the head's node brings the frames of
        other nodes, and says whose each is.
Never   decides: the machines do. Never unpickles. Never waits for one peer.
Spec    docs/explanation/architecture.md, "The GCS and lineage".
"""

from __future__ import annotations

import gc
import json
import os
import random
import signal
import socket
import threading
import time
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from zray import errors
from zray.net.gcs_stream import GcsEndpoint
from zray.net.poller import READABLE, new_poller
from zray.net.wakeup_fd import Wake
from zray.protocol.packing import packb

from ..storage.recovery import recovered
from ..storage.voter_id import voter_of
from ..storage.wal_store import LoggedStore, open_logged
from .heartbeat_thread import Relief
from .permissions import Permissions
from .proxied_clients import JOINS, VOTER, Ended, Heard, Here, Link, Peers, Said, VoterSaid
from .raft_node import Voter
from .wire import is_renewal

_BATCH_MESSAGES = 4000
_HISTORY_LEN = 100_000
_HISTORY_BYTES = 64 << 20
_SYNC_S = 1.0
_RETRY_S = 0.1
_TELL_S = 0.25
_FAILING_S_MAX = 5.0
_LINGER_MS = 500
_NOTES_MAX = 20


class Endpoint(Link, Protocol):
    """What the server needs of a link; see zray/net/gcs_stream.py."""

    @property
    def descriptors(self) -> tuple[int, ...]:
        """What to poll for reading."""
        ...

    def has_message(self) -> bool:
        """Return whether receive() or broken() would return something now."""
        ...

    def close(self, linger_ms: int = 0) -> None:
        """Close; what is queued gets `linger_ms` to leave."""
        ...


class GcsServer:
    """The GCS process.

    Args:
        store: the tables; closed with the server.
        link: where it is reached; closed with the server.
        voter_id: of the directory that has the tables.
        address: where other nodes reach the node beside it.
        local_node: id of that node; b"": there is none.
        begins: whether empty tables are to begin a cluster.
        sync_s: make a checkpoint of the store so often.
        life: a socket whose other end belongs to who has started this process, None where it is
            to outlive that one.

    Raises:
        GcsError: the files are damaged.
    """

    def __init__(
        self,
        store: LoggedStore,
        link: Endpoint,
        *,
        voter_id: bytes,
        address: str = "",
        local_node: bytes = b"",
        begins: bool = True,
        sync_s: float = _SYNC_S,
        life: socket.socket | None = None,
    ) -> None:
        self.link = link
        self._peers = Peers(link, local_node)
        self._life = life
        self.stopping: str | None = None
        self.wake = Wake()
        self._store = store
        self._node = b""
        """The connection of the node beside it, which brings what other voters say."""
        self._told: tuple[int, str, list[str]] | None = None
        self._tells_at = 0.0
        self.voter = Voter(
            store,
            voter_id=voter_id,
            address=address,
            begins=begins,
            send=self._send_to_voter,
            now=time.monotonic(),
            wall=time.time(),
            chance=random.random,
            local_node=local_node,
        )
        self._permissions = Permissions(self._speaker)
        self._poller = new_poller()
        for descriptor in (*link.descriptors, self.wake.fileno()):
            self._poller.register(descriptor, READABLE)
        if life is not None:
            life.setblocking(False)
            self._poller.register(life.fileno(), READABLE)
        self._notes = 0
        self._failing_since: float | None = None
        self._relief = Relief(self._answer_beats)
        store.around_commit = self._relief
        self._ended = threading.Event()
        self._syncing = threading.Thread(
            target=self._sync, args=(sync_s,), name="gcs-sync", daemon=True
        )
        self._syncing.start()

    def _sync(self, every_s: float) -> None:
        is_over = False
        while not is_over:  # At once for the first time: the life before has left work.
            try:
                self._store.checkpoint()
            except errors.GcsError as error:
                self._note(f"the tables can't be brought to disk: {error}")
            is_over = self._ended.wait(every_s)

    def stop(self, reason: str) -> None:
        """End run() after the commit under way; safe in a signal handler."""
        self.stopping = self.stopping or reason
        self.wake.set()

    def run(self) -> None:
        """Serve until stop(), then close.

        Raises:
            GcsError: the tables can't be read, or not be written for too long; started again, the
                process may.
        """
        try:
            while self.stopping is None:
                self._wait()
                self._wake()
        finally:
            self.close()

    def _wait(self) -> None:
        has_some = self.voter.has_requests or self.link.has_message() or self._peers.has_put_off
        if self._failing_since is None and has_some:
            return
        now = time.monotonic()
        due = self.voter.next_deadline() if self._failing_since is None else now + _RETRY_S
        due = min(due, now + _TELL_S)
        for descriptor, _events in self._poller.poll(max(0.0, due - now)):
            if descriptor == self.wake.fileno():
                self.wake.clear()
            elif self._life is not None and descriptor == self._life.fileno():
                # Started again, that process will want these files for another one.
                self.stop("the node that started it has ended")

    def _wake(self) -> None:
        now = time.monotonic()
        self._hear(now)
        self.voter.run(now, time.time(), self._peers.send, self._peers.has_room)
        self._watch_failures(now)
        self._tell_who_leads(now)

    def _hear(self, now: float) -> None:
        peers = self._peers
        for ended in peers.broken():
            self._ended_way(ended)
        for _ in range(_BATCH_MESSAGES):
            try:
                said = peers.receive()
                if said is None:
                    break
                self._take(said, now)
            except errors.RemoteProtocolError as error:
                self._note(f"refused a malformed message: {error}")
        if peers.take_relay_heard() and self.voter.replica is not None:
            self.voter.replica.relay_heard(now)

    def _take(self, said: Heard, now: float) -> None:
        replica = self.voter.replica
        if isinstance(said, VoterSaid):
            if said.frame:
                self.voter.received(said.frame, now)
            else:
                self.voter.lost(said.node.decode(errors="replace"), now)
        elif isinstance(said, Here):
            self._node, self._told = said.connection, None
        elif isinstance(said, Ended):
            self._ended_way(said)
        elif replica is not None:  # Else another one leads, or nobody.
            changes_keys = said.is_authority or not said.node
            frame = self._permissions.screened(said.role, said.frame, changes_keys=changes_keys)
            replica.received(said.peer, frame, now, said.node)

    def _speaker(self, session: bytes) -> tuple[bytes, str]:
        replica = self.voter.replica
        return (b"", "") if replica is None else replica.speaker(session)

    def _answer_beats(self, now: float) -> None:
        """While a commit waits for the disk: all that is no beat waits for the commit."""
        peers, replica = self._peers, self.voter.replica
        if replica is None or not self.voter.consensus.is_alone:
            return  # Who leads is not known before others have answered.
        for ended in peers.broken():
            peers.put_off(ended)
        for _ in range(_BATCH_MESSAGES):
            try:
                said = peers.next()
                if said is None:
                    break
                answer = None
                if isinstance(said, Said):
                    answer = replica.renewed_early(said.peer, said.frame, now)
                if isinstance(said, Said) and answer is not None:
                    peers.send(said.peer, answer)
                else:
                    peers.put_off(said)
            except errors.RemoteProtocolError as error:
                self._note(f"refused a malformed message: {error}")

    def _send_to_voter(self, address: str, frame: bytes) -> None:
        if self._node:
            self.link.send(self._node, VOTER, address.encode(), frame)

    def _tell_who_leads(self, now: float) -> None:
        """Tell the node beside this process at each change: [term, leader, voters].

        While another one leads that is the only sign of life that there is: so it is repeated.
        """
        news = self.voter.news
        is_due = self.voter.replica is None and now >= self._tells_at
        if self._node and (news != self._told or is_due):
            self._told, self._tells_at = news, now + _TELL_S
            self.link.send(self._node, b"", packb(news))

    def _ended_way(self, ended: Ended) -> None:
        replica = self.voter.replica
        if replica is None:
            return
        if ended.is_dead:
            replica.disconnected(ended.peer)
        else:
            replica.unlinked(ended.peer)

    def _watch_failures(self, now: float) -> None:
        """End a process whose commits keep failing, or one that LMDB serves no more after one."""
        replica = self.voter.replica
        if self._store.is_stuck or (replica is not None and replica.machine.is_stale):
            # Its sessions are not known here any more, and must not be told so: the next one can.
            raise errors.GcsUnavailableError("a commit has failed, and the tables can't be read")
        if replica is None or not replica.failed_commits:
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = now
            self._note("a commit has failed; nothing of it happened, and it is tried again")
        elif now - self._failing_since > _FAILING_S_MAX:
            raise errors.GcsUnavailableError(
                f"no commit has succeeded for {_FAILING_S_MAX} s; make room on the disk"
            )

    def _note(self, text: str) -> None:
        self._notes += 1
        if self._notes <= _NOTES_MAX:
            print(text)

    def close(self) -> None:
        """Close the link and the tables; what was answered is on disk."""
        self._ended.set()
        self._syncing.join()
        self._relief.close()
        self._poller.close()
        self.link.close(_LINGER_MS)
        self._store.close()
        self.wake.close()
        if self._life is not None:
            self._life.close()


def serve(
    directory: str,
    bind: str,
    ready_fd: int,
    *,
    life_fd: int | None = None,
    address: str = "",
    local_node: bytes = b"",
    begins: bool = True,
) -> int:
    """Run the GCS until it is stopped; report on ready_fd first. Returns the exit status.

    Args:
        directory: where the tables are; made if need be.
        bind: where it is to be reached, "ipc://PATH".
        ready_fd: gets one line of JSON.
        life_fd: a socket whose other end belongs to who has started this process: nothing is
            touched before a byte has come by it, BEGINS or JOINS.
        address: where other nodes reach the node beside this process.
        local_node: id of that node; b"": there is none.
        begins: an empty directory begins a cluster; else it waits for a leader to take it in.
    """
    store: LoggedStore | None = None
    life = None if life_fd is None else socket.socket(fileno=life_fd)
    if life is not None:
        word = life.recv(1)
        if not word:
            return 0
        begins = begins and word != JOINS
    try:
        # Before it is bound: who does not get the files must not get the address either.
        store = recovered(Path(directory), partial(_opened, directory))
        voter_id = voter_of(Path(directory))
        link = GcsEndpoint(bind, goes_first=is_renewal)
        server = GcsServer(
            store,
            link,
            voter_id=voter_id,
            address=address,
            local_node=local_node,
            begins=begins,
            life=life,
        )
    except (errors.ZrayError, OSError) as error:
        if store is not None:
            store.close()
        _report({"error": f"{type(error).__name__}: {error}"}, ready_fd)
        return 1
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda number, _frame: server.stop(signal.Signals(number).name))
    report = {
        "directory": directory,
        "pid": os.getpid(),
        "endpoint": link.endpoint,
        "voter": voter_id.hex(),
        "cluster": b"".join(server.voter.clusters[:1]).hex(),
        "started_at": time.time(),
    }
    _write_report(directory, report)
    _report(report, ready_fd)
    print(f"the GCS serves {directory} at {link.endpoint}, pid {os.getpid()}")
    gc.freeze()  # Modules and what was loaded stay: no collection need look at them.
    try:
        server.run()
    except errors.GcsError as error:
        print(f"the GCS has ended: {error}")
        return 1
    print(f"the GCS has ended: {server.stopping}")
    return 0


def _opened(directory: str) -> LoggedStore:
    return open_logged(
        directory,
        has_voters=True,
        history_len_max=_HISTORY_LEN,
        history_bytes_max=_HISTORY_BYTES,
    )


def _write_report(directory: str, report: dict[str, Any]) -> None:
    """Say who serves, for people and tests; whole, or as it was."""
    path = Path(directory, "gcs.json")
    try:
        fresh = path.with_suffix(".new")
        fresh.write_text(json.dumps(report))
        fresh.replace(path)
    except OSError as error:  # A full disk does not keep it from serving what is there.
        print(f"{path} can't be written: {error}")


def _report(report: dict[str, Any], ready_fd: int) -> None:
    try:
        os.write(ready_fd, json.dumps(report).encode() + b"\n")
    except BrokenPipeError:
        print("nobody waits for the GCS's report")
    os.close(ready_fd)
