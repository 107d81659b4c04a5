"""The GCS process: an event loop around a RaftNode.

It is started as ``python -m zray.brokers gcs --dir DIR --bind ENDPOINT --ready-fd N``. Each
iteration drains the endpoint, commits all requests together (group commit) and sends the replies.
Requests that arrive during the commit form the next batch. The loop never blocks on a peer.

Watch events use the same connection as replies. XPUB would drop them silently at its high-water
mark, whereas a refused send leaves the watcher at its position in the history.

The endpoint is reachable only from this machine. The local node proxies the frames of other nodes
and identifies their senders, so the cluster has only one kind of port to protect.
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
    """The transport that the server needs; see zray/net/gcs_stream.py."""

    @property
    def descriptors(self) -> tuple[int, ...]:
        """The file descriptors to poll for reading."""
        ...

    def has_message(self) -> bool:
        """Return whether receive() or broken() would return something now."""
        ...

    def close(self, linger_ms: int = 0) -> None:
        """Close the endpoint, allowing `linger_ms` for queued messages to be sent."""
        ...


class GcsServer:
    """The event loop of the GCS process.

    Args:
        store: the tables. The server closes them.
        link: the endpoint that clients connect to. The server closes it.
        voter_id: the id that is stored in the store's directory.
        address: the address at which other nodes reach the local node.
        local_node: the id of the local node, or b"" if there is none.
        bootstrap: whether to found a new cluster if the tables are empty.
        sync_s: the interval between checkpoints of the store.
        parent: a socket to the parent process. The server stops when it closes. With None, the
            server outlives its parent.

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
        """The connection of the local node, which also carries the Raft messages."""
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

    def _sync(self, interval_s: float) -> None:
        is_stopped = False
        # The first checkpoint is immediate, because the previous run may have left entries.
        while not is_stopped:
            try:
                self._store.checkpoint()
            except errors.GcsError as error:
                self._note(f"the tables can't be synced to disk: {error}")
            is_stopped = self._ended.wait(interval_s)

    def stop(self, reason: str) -> None:
        """Make run() return after the current commit. This is safe in a signal handler."""
        self.stopping = self.stopping or reason
        self.wake.set()

    def run(self) -> None:
        """Serve until stop() is called, then close.

        Raises:
            GcsError: the tables can't be read, or writes have failed for too long. A restart of the
                process may help.
        """
        try:
            while self.stopping is None:
                self._wait()
                self._wake()
        finally:
            self.close()

    def _wait(self) -> None:
        has_work = self.voter.has_requests or self.link.has_message() or self._peers.has_put_off
        if self._failing_since is None and has_work:
            return
        now = time.monotonic()
        due = self.voter.next_deadline() if self._failing_since is None else now + _RETRY_S
        due = min(due, now + _TELL_S)
        for descriptor, _events in self._poller.poll(max(0.0, due - now)):
            if descriptor == self.wake.fileno():
                self.wake.clear()
            elif self._life is not None and descriptor == self._life.fileno():
                # If the parent restarts, its new GCS process will need these files.
                self.stop("the node that started it has ended")

    def _wake(self) -> None:
        now = time.monotonic()
        self._hear(now)
        self.voter.run(now, time.time(), self._peers.send, self._peers.has_room)
        self._watch_failures(now)
        self._tell_who_leads(now)

    def _hear(self, now: float) -> None:
        peers = self._peers
        for disconnect in peers.broken():
            self._ended_way(disconnect)
        for _ in range(_BATCH_MESSAGES):
            try:
                event = peers.receive()
                if event is None:
                    break
                self._take(event, now)
            except errors.RemoteProtocolError as error:
                self._note(f"refused a malformed message: {error}")
        if peers.take_relay_heard() and self.voter.replica is not None:
            self.voter.replica.relay_heard(now)

    def _take(self, event: Heard, now: float) -> None:
        leader = self.voter.replica
        if isinstance(event, VoterSaid):
            if event.frame:
                self.voter.received(event.frame, now)
            else:
                self.voter.lost(event.node.decode(errors="replace"), now)
        elif isinstance(event, Here):
            self._node, self._told = event.connection, None
        elif isinstance(event, Ended):
            self._ended_way(event)
        elif leader is not None:  # Only the leader serves clients.
            may_change_keys = event.is_authority or not event.node
            frame = self._permissions.screened(
                event.role, event.frame, changes_keys=may_change_keys
            )
            leader.received(event.peer, frame, now, event.node)

    def _speaker(self, session: bytes) -> tuple[bytes, str]:
        leader = self.voter.replica
        return (b"", "") if leader is None else leader.speaker(session)

    def _answer_beats(self, now: float) -> None:
        """Answer heartbeats while a commit waits for the disk, and defer all other events."""
        peers, leader = self._peers, self.voter.replica
        if leader is None or not self.voter.consensus.is_alone:
            return  # With other voters, a reply needs a ReadIndex round first.
        for disconnect in peers.broken():
            peers.put_off(disconnect)
        for _ in range(_BATCH_MESSAGES):
            try:
                event = peers.next()
                if event is None:
                    break
                reply = None
                if isinstance(event, Said):
                    reply = leader.renewed_early(event.peer, event.frame, now)
                if isinstance(event, Said) and reply is not None:
                    peers.send(event.peer, reply)
                else:
                    peers.put_off(event)
            except errors.RemoteProtocolError as error:
                self._note(f"refused a malformed message: {error}")

    def _send_to_voter(self, address: str, frame: bytes) -> None:
        if self._node:
            self.link.send(self._node, VOTER, address.encode(), frame)

    def _tell_who_leads(self, now: float) -> None:
        """Send [term, leader, voters] to the local node whenever it changes.

        A follower repeats the message periodically, because it is the node's only sign that this
        process is alive.
        """
        leader_info = self.voter.news
        is_due = self.voter.replica is None and now >= self._tells_at
        if self._node and (leader_info != self._told or is_due):
            self._told, self._tells_at = leader_info, now + _TELL_S
            self.link.send(self._node, b"", packb(leader_info))

    def _ended_way(self, event: Ended) -> None:
        leader = self.voter.replica
        if leader is None:
            return
        if event.is_dead:
            leader.disconnected(event.peer)
        else:
            leader.unlinked(event.peer)

    def _watch_failures(self, now: float) -> None:
        """Raise, to end the process, if commits keep failing or the tables are unreadable."""
        leader = self.voter.replica
        if self._store.is_stuck or (leader is not None and leader.machine.is_stale):
            # The sessions are lost from memory. Exit instead of telling clients so: the next
            # process can load them.
            raise errors.GcsUnavailableError("a commit has failed, and the tables can't be read")
        if leader is None or not leader.failed_commits:
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = now
            self._note("a commit has failed without any effect, and will be retried")
        elif now - self._failing_since > _FAILING_S_MAX:
            raise errors.GcsUnavailableError(
                f"no commit has succeeded for {_FAILING_S_MAX} s; make room on the disk"
            )

    def _note(self, text: str) -> None:
        self._notes += 1
        if self._notes <= _NOTES_MAX:
            print(text)

    def close(self) -> None:
        """Close the endpoint and the tables. Every acknowledged write is on disk."""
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
    """Run the GCS until it is stopped, and return the exit status.

    Args:
        directory: the directory of the tables, which is created if necessary.
        bind: the endpoint to listen on, "ipc://PATH".
        ready_fd: receives one line of JSON when the GCS has started or failed to start.
        parent_fd: a socket to the parent process. The GCS touches no file until START_BOOTSTRAP or
            START_JOIN arrives on it.
        address: the address at which other nodes reach the local node.
        local_node: the id of the local node, or b"" if there is none.
        bootstrap: whether an empty directory founds a new cluster. Otherwise the GCS waits for a
            leader to add it.
    """
    store: LoggedStore | None = None
    parent = None if life_fd is None else socket.socket(fileno=life_fd)
    if parent is not None:
        start_signal = parent.recv(1)
        if not start_signal:
            return 0
        begins = begins and start_signal != JOINS
    try:
        # Lock the files before binding: a process that can't get them must not take the address.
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
            life=parent,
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
    gc.freeze()  # Modules and loaded data stay for good, so the garbage collector can skip them.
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
    """Atomically write gcs.json, which identifies this process to operators and tests."""
    path = Path(directory, "gcs.json")
    try:
        temporary = path.with_suffix(".new")
        temporary.write_text(json.dumps(report))
        temporary.replace(path)
    except OSError as error:  # A full disk must not keep the GCS from serving reads.
        print(f"{path} can't be written: {error}")


def _report(report: dict[str, Any], ready_fd: int) -> None:
    try:
        os.write(ready_fd, json.dumps(report).encode() + b"\n")
    except BrokenPipeError:
        print("no process is waiting for the GCS's startup report")
    os.close(ready_fd)
