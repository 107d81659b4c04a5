"""The GCS process: an event loop around a RaftNode.

It is started as ``python -m zray.brokers gcs --dir DIR --bind ENDPOINT --ready-fd N``. Each
iteration drains the endpoint, commits all requests together (group commit) and sends the replies.
Requests that arrive during the commit form the next batch. The loop never blocks on a peer.

Watch events use the same connection as replies. XPUB would drop them silently at its high-water
mark, whereas a refused send leaves the watcher at its position in the history.

The endpoint is reachable only from this machine. The local node proxies the frames of other nodes
and identifies their senders, so the cluster has only one kind of port to protect.
"""

import gc
import json
import logging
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
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import knobs, version
from zray.protocol.packing import packb

from ..storage.recovery import open_with_recovery
from ..storage.voter_id import load_voter_id
from ..storage.wal_store import WalStore, open_wal_store
from . import cluster_version
from .heartbeat_thread import HeartbeatThread
from .permissions import Permissions
from .proxied_clients import (
    START_JOIN,
    VOTER,
    ClientMessage,
    Disconnected,
    Link,
    PeerEvent,
    Peers,
    RaftFrame,
    SubscribeLeader,
)
from .raft_node import RaftNode
from .wire import is_renewal

_log = logging.getLogger(__name__)

_BATCH_MESSAGES = knobs.waits(4000, tiny=2)
"""The messages that one iteration reads. The next iteration reads the rest."""
_SYNC_S = 1.0
_RETRY_S = 0.1
_LEADER_INFO_INTERVAL_S = 0.25
_FAILING_S_MAX = knobs.raises(5.0)
"""The GCS process exits if no commit has succeeded for this long, as on a full disk. Its node
starts another, and requests wait or raise GcsUnavailableError."""
_LINGER_MS = 500
_LOG_LINES_MAX = knobs.counts(20)
"""After this many warnings, the process logs only those whose number is a power of two."""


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
        GcsError: the files are damaged, or their cluster version is too new.
    """

    def __init__(
        self,
        store: WalStore,
        link: Endpoint,
        *,
        voter_id: bytes,
        address: str = "",
        local_node: bytes = b"",
        bootstrap: bool = True,
        sync_s: float = _SYNC_S,
        parent: socket.socket | None = None,
    ) -> None:
        self.link = link
        self._peers = Peers(link, local_node)
        self._parent = parent
        self.stopping: str | None = None
        self.wakeup = WakeupFd()
        self._store = store
        self._version_revision = -1
        self._follow_cluster_version()
        self._node_connection = b""
        """The connection of the local node, which also carries the Raft messages."""
        self._sent_leader_info: tuple[object, ...] | None = None
        self._leader_info_due_at = 0.0
        self.raft_node = RaftNode(
            store,
            voter_id=voter_id,
            address=address,
            bootstrap=bootstrap,
            send=self._send_to_voter,
            now=time.monotonic(),
            wall=time.time(),
            random=random.random,
            local_node=local_node,
        )
        self._permissions = Permissions(self._session_identity)
        self._poller = new_poller()
        for descriptor in (*link.descriptors, self.wakeup.fileno()):
            self._poller.register(descriptor, READABLE)
        if parent is not None:
            parent.setblocking(False)
            self._poller.register(parent.fileno(), READABLE)
        self._log_lines = 0
        self._failing_since: float | None = None
        self._heartbeat_thread = HeartbeatThread(self._answer_heartbeats)
        store.around_commit = self._heartbeat_thread
        self._closed = threading.Event()
        self._checkpoint_thread = threading.Thread(
            target=self._checkpoint_loop, args=(sync_s,), name="gcs-sync", daemon=True
        )
        self._checkpoint_thread.start()

    def _checkpoint_loop(self, interval_s: float) -> None:
        is_stopped = False
        # The first checkpoint is immediate, because the previous run may have left entries.
        while not is_stopped:
            try:
                self._store.checkpoint()
            except errors.GcsError as error:
                self._log(f"the tables can't be synced to disk: {error}")
            is_stopped = self._closed.wait(interval_s)

    def stop(self, reason: str) -> None:
        """Make run() return after the current commit. This is safe in a signal handler."""
        self.stopping = self.stopping or reason
        self.wakeup.set()

    def run(self) -> None:
        """Serve until stop() is called, then close.

        Raises:
            GcsError: the tables can't be read, or writes have failed for too long. A restart of the
                process may help.
        """
        try:
            while self.stopping is None:
                self._wait()
                self._run_once()
        finally:
            self.close()

    def _wait(self) -> None:
        has_work = (
            self.raft_node.has_requests or self.link.has_message() or self._peers.has_deferred
        )
        if self._failing_since is None and has_work:
            return
        now = time.monotonic()
        due = self.raft_node.next_deadline() if self._failing_since is None else now + _RETRY_S
        due = min(due, now + _LEADER_INFO_INTERVAL_S)
        for descriptor, _events in self._poller.poll(max(0.0, due - now)):
            if descriptor == self.wakeup.fileno():
                self.wakeup.clear()
            elif self._parent is not None and descriptor == self._parent.fileno():
                # If the parent restarts, its new GCS process will need these files.
                self.stop("the node that started it has ended")

    def _run_once(self) -> None:
        self._receive_all(time.monotonic())
        now = time.monotonic()  # The installation of a snapshot may have taken long.
        self.raft_node.run(now, time.time(), self._peers.send, self._peers.can_send)
        self._check_commit_failures(now)
        self._follow_cluster_version()
        self._publish_leader_info(now)

    def _follow_cluster_version(self) -> None:
        """Raise GcsError if the version is too new, because this voter must then never lead."""
        if self._store.revision == self._version_revision:
            return
        self._version_revision = self._store.revision
        stored, own = cluster_version.stored(self._store), version.own_release()
        if stored > own.newest:
            raise errors.GcsError(own.refusal(stored))
        version.use(stored)

    def _receive_all(self, now: float) -> None:
        peers = self._peers
        for disconnect in peers.poll_disconnects():
            self._handle_disconnect(disconnect)
        for _ in range(_BATCH_MESSAGES):
            try:
                event = peers.receive()
                if event is None:
                    break
                self._handle_event(event, now)
            except errors.RemoteProtocolError as error:
                self._log(f"refused a malformed message: {error}")
        else:
            knobs.reached("_BATCH_MESSAGES")
        self._record_proxy_activity(now)

    def _record_proxy_activity(self, now: float) -> None:
        if self._peers.take_proxy_activity() and self.raft_node.leader is not None:
            self.raft_node.leader.on_proxy_activity(now)

    def _handle_event(self, event: PeerEvent, now: float) -> None:
        leader = self.raft_node.leader
        if isinstance(event, RaftFrame):
            if event.frame:
                self.raft_node.on_message(event.frame, now)
            else:
                self.raft_node.on_disconnected(event.node.decode(errors="replace"), now)
        elif isinstance(event, SubscribeLeader):
            self._node_connection, self._sent_leader_info = event.connection, None
        elif isinstance(event, Disconnected):
            self._handle_disconnect(event)
        elif leader is not None:  # Only the leader serves clients.
            may_change_keys = event.is_authority or not event.node
            frame = self._permissions.authorize(
                event.role, event.frame, may_change_keys=may_change_keys
            )
            leader.on_message(event.peer, frame, now, event.node)

    def _session_identity(self, session: bytes) -> tuple[bytes, str]:
        leader = self.raft_node.leader
        return (b"", "") if leader is None else leader.session_identity(session)

    def _answer_heartbeats(self, now: float) -> None:
        """Exchange heartbeats while a commit waits for the disk, and defer all other events."""
        peers, sync_s = self._peers, self._heartbeat_thread.timer.running_s(now)
        for disconnect in peers.poll_disconnects():
            peers.defer(disconnect)
        for _ in range(_BATCH_MESSAGES):
            try:
                event = peers.receive_new()
                if event is None:
                    break
                if not self._handle_during_sync(event, now, sync_s):
                    peers.defer(event)
            except errors.RemoteProtocolError as error:
                self._log(f"refused a malformed message: {error}")
        self._record_proxy_activity(now)
        self.raft_node.run_during_sync(now, sync_s, peers.send)
        self._publish_leader_info(now)

    def _handle_during_sync(self, event: PeerEvent, now: float, sync_s: float) -> bool:
        """Return whether the event is done with, and need not wait for the end of the sync."""
        leader = self.raft_node.leader
        if isinstance(event, RaftFrame) and event.frame:
            return self.raft_node.on_message_during_sync(event.frame, now, sync_s)
        if isinstance(event, ClientMessage) and leader is not None:
            return leader.on_message_during_commit(event.peer, event.frame, now)
        if isinstance(event, SubscribeLeader):
            self._handle_event(event, now)
            return True
        return False

    def _send_to_voter(self, address: str, frame: bytes) -> None:
        if self._node_connection:
            self.link.send(self._node_connection, VOTER, address.encode(), frame)

    def _publish_leader_info(self, now: float) -> None:
        """Send [term, leader, voters] to the local node whenever it changes.

        A follower repeats the message periodically, because it is the node's only sign that this
        process is alive. The seconds of a slow sync, the cluster ids and the rival leader follow.
        """
        member, slow_s = self.raft_node, round(self._heartbeat_thread.timer.slow_s(now), 1)
        leader_info = (*member.leader_info, slow_s, member.cluster_ids, member.rival_leader)
        is_due = self.raft_node.leader is None and now >= self._leader_info_due_at
        if self._node_connection and (leader_info != self._sent_leader_info or is_due):
            self._sent_leader_info, self._leader_info_due_at = (
                leader_info,
                now + _LEADER_INFO_INTERVAL_S,
            )
            self.link.send(self._node_connection, b"", packb(leader_info))

    def _handle_disconnect(self, event: Disconnected) -> None:
        leader = self.raft_node.leader
        if leader is None:
            return
        if event.is_dead:
            leader.on_peer_died(event.peer)
        else:
            leader.on_link_closed(event.peer)

    def _check_commit_failures(self, now: float) -> None:
        """Raise, to end the process, if commits keep failing or the tables are unreadable."""
        leader = self.raft_node.leader
        if self._store.is_stuck or (leader is not None and leader.state_machine.is_stale):
            # The sessions are lost from memory. Exit instead of telling clients so: the next
            # process can load them.
            raise errors.GcsUnavailableError("a commit has failed, and the tables can't be read")
        if leader is None or not leader.failed_commits:
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = now
            self._log("a commit has failed without any effect, and will be retried")
        elif now - self._failing_since > _FAILING_S_MAX:
            knobs.reached("_FAILING_S_MAX")
            raise errors.GcsUnavailableError(
                f"no commit has succeeded for {_FAILING_S_MAX} s; make room on the disk"
            )

    def _log(self, text: str) -> None:
        self._log_lines += 1
        if self._log_lines <= _LOG_LINES_MAX:
            _log.warning(text)
            return
        knobs.reached("_LOG_LINES_MAX")
        if self._log_lines.bit_count() == 1:
            _log.warning(f"{text} (warning {self._log_lines}; most are not logged)")

    def close(self) -> None:
        """Close the endpoint and the tables. Every acknowledged write is on disk."""
        self._closed.set()
        self._checkpoint_thread.join()
        self._heartbeat_thread.close()
        self._poller.close()
        self.link.close(_LINGER_MS)
        self._store.close()
        self.wakeup.close()
        if self._parent is not None:
            self._parent.close()


def serve(
    directory: str,
    bind: str,
    ready_fd: int,
    *,
    parent_fd: int | None = None,
    address: str = "",
    local_node: bytes = b"",
    bootstrap: bool = True,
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
    store: WalStore | None = None
    parent = None if parent_fd is None else socket.socket(fileno=parent_fd)
    if parent is not None:
        start_signal = parent.recv(1)
        if not start_signal:
            return 0
        bootstrap = bootstrap and start_signal != START_JOIN
    try:
        # Lock the files before binding: a process that can't get them must not take the address.
        store = _open_or_salvage(directory)
        voter_id = load_voter_id(Path(directory))
        link = GcsEndpoint(bind, is_priority=is_renewal)
        server = GcsServer(
            store,
            link,
            voter_id=voter_id,
            address=address,
            local_node=local_node,
            bootstrap=bootstrap,
            parent=parent,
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
        "cluster": b"".join(server.raft_node.cluster_ids[:1]).hex(),
        "started_at": time.time(),
    }
    _write_report(directory, report)
    _report(report, ready_fd)
    _log.info(f"the GCS serves {directory} at {link.endpoint}, pid {os.getpid()}")
    gc.freeze()  # Modules and loaded data stay for good, so the garbage collector can skip them.
    try:
        server.run()
    except errors.GcsError as error:
        _log.warning(f"the GCS has ended: {error}")
        return 1
    _log.info(f"the GCS has ended: {server.stopping}")
    return 0


def _open_or_salvage(directory: str) -> WalStore:
    tables = os.path.realpath(directory)  # Damaged tables are renamed, not a link to them.
    return open_with_recovery(Path(tables), partial(_open_store, tables))


def _open_store(directory: str) -> WalStore:
    return open_wal_store(directory, has_voters=True)


def _write_report(directory: str, report: dict[str, Any]) -> None:
    """Atomically write gcs.json, which identifies this process to operators and tests."""
    path = Path(directory, "gcs.json")
    try:
        temporary = path.with_suffix(".new")
        temporary.write_text(json.dumps(report))
        temporary.replace(path)
    except OSError as error:  # A full disk must not keep the GCS from serving reads.
        _log.warning(f"{path} can't be written: {error}")


def _report(report: dict[str, Any], ready_fd: int) -> None:
    try:
        os.write(ready_fd, json.dumps(report).encode() + b"\n")
    except BrokenPipeError:
        _log.warning("no process is waiting for the GCS's startup report")
    os.close(ready_fd)
