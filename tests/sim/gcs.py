"""The GCS of the multi-node simulation: the real server on a simulated disk.

SimGcs can crash at any step of a commit, with or without a power loss, and recovers from its log
and tables (disk.py). SimGcsPeer is the head's connection to it, which carries the commands of all
nodes. A crash silently drops messages in both directions, so sessions resend commands and the
server sees duplicates.

Raft is not simulated here (see voters.py). If several nodes are voters, they share one committed
state, and the GCS resumes on another voter after an election delay.
"""

import contextlib
import random
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from tests.sim.disk import DiskFaults, PowerLoss, SimDirectory, SimTables
from zray.brokers.gcs.permissions import Permissions
from zray.brokers.gcs.proxied_clients import Peers
from zray.brokers.gcs.raft_node import RaftNode
from zray.brokers.gcs.server import GcsServer
from zray.brokers.storage.wal import WriteAheadLog
from zray.brokers.storage.wal_store import WalStore
from zray.errors import GcsUnavailableError
from zray.protocol.link_packets import is_outbound_only
from zray.protocol.packing import packb

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld
    from tests.sim.node import SimNode

_REDIAL_S = (0.02, 0.2)
_PROBE_S = (0.0005, 0.01)
_START_S = (0.3, 1.5)
"""The range of restart delays of the GCS process."""
_ELECTION_S = (0.2, 0.6)
_MAJORITY = 2
"""The quorum of the three voters, in runs that have more than one."""
_HISTORY_LEN = 1000
_LOG_FILE_BYTES = 20_000
_CHECKPOINT_S = 1.0
_STEPS_MAX = 6
"""The number of disk operations in a commit, from which a crash picks one."""


class SimGcs(GcsServer):
    """The GCS process across its restarts, and its connection to the head."""

    def __init__(self, world: NodesWorld) -> None:
        self.world = world
        self._rng = random.Random(world.rng.random())
        self.disk_faults = DiskFaults()
        self._folder = SimDirectory(self._rng, self.disk_faults, reserves=False)
        self._tables = SimTables(self.disk_faults)
        self.store = self._open_store()
        self._checkpoint_at = 0.0
        self.alive = False
        self.incarnations = 0
        self._starts = 0
        """Counts the deaths of heads, to cancel a restart that a dead head had scheduled."""
        self.peer: SimGcsPeer | None = None
        self.leader_peer: SimGcsPeer | None = None
        """The connection of the node that runs the leader."""
        self.connections: list[SimGcsPeer] = []
        """The connections of all live voter nodes."""
        self._log_lines = 0
        self._waking = False
        self._due = -1.0

    def start(self) -> None:
        """Start the process, and recover the committed state."""
        self.incarnations += 1
        self.alive = True
        self.store = self._open_store()
        self._checkpoint_at = self.world.now + _CHECKPOINT_S
        self.raft_node = RaftNode(
            self.store,
            voter_id=b"simvoter",
            address="",
            bootstrap=True,
            send=lambda _address, _frame: None,
            now=self.world.now,
            wall=self.world.now,
            random=self._rng.random,
        )
        self._permissions = Permissions(self._session_identity)
        self._peers = Peers(self)
        self._inbound: deque[tuple[bytes, list[bytes]]] = deque()
        self.world.log(f"the GCS starts, incarnation {self.incarnations}")
        self._tick_later()

    def _open_store(self) -> WalStore:
        log = WriteAheadLog(
            self._folder,
            Path("log"),
            file_bytes=_LOG_FILE_BYTES,
            new_salt=lambda: self._rng.randbytes(8),
        )
        return WalStore(self._tables, log, has_voters=True, history_len_max=_HISTORY_LEN)

    def crash(self, *, again: bool = True) -> None:
        """Kill the process before or during a commit. If `again` is true, the head restarts it."""
        if not again:
            self._starts += 1
        if not self.alive:
            return
        self.world.log("the GCS CRASHES")
        if self.world.rng.random() < 0.5:
            self._receive_all(self.world.now)
            self.disk_faults.steps = self._rng.randrange(_STEPS_MAX)
            with contextlib.suppress(PowerLoss):
                self.raft_node.run(self.world.now, self.world.now, lambda _peer, _frame: False)
            self.disk_faults.steps = None
        if self._rng.random() < 0.5:
            self._folder.lose_power()
        self.alive = False
        if self.peer is not None:
            self.peer.broken()
        if again:
            starts = self._starts
            delay_s = self.world.rng.uniform(*_START_S)
            # The restart is cancelled if the head dies first.
            self.world.after(
                delay_s, "gcs", lambda: self.start() if starts == self._starts else None
            )

    # -- voter nodes -----------------------------------------------------------------------------

    def node_died(self, node: SimNode) -> None:
        """Remove a dead node's voter, and elect a new leader if that voter was the leader."""
        self.connections = [peer for peer in self.connections if peer.node is not node]
        if self.leader_peer is not None and self.leader_peer.node is node:
            self.leader_peer = None
            self.crash(again=False)
            self._elect_later()

    def _elect_later(self) -> None:
        self.world.after(self.world.rng.uniform(*_ELECTION_S), "gcs", self._elect)

    def _elect(self) -> None:
        if self.alive or not self.connections:
            return
        if len(self.connections) < _MAJORITY:
            self._elect_later()
            return
        self.leader_peer = self._rng.choice(self.connections)
        self.start()
        self.announce_leader()

    def announce_leader(self) -> None:
        """Notify all voter nodes of the current leader."""
        for peer in self.connections:
            peer.notify_leader()

    @property
    def leader_info(self) -> bytes:
        """Return the leader notification that a GCS process sends to its node."""
        leader = "" if self.leader_peer is None else self.leader_peer.address
        return packb((self.incarnations, leader, [peer.address for peer in self.connections]))

    # -- connection ------------------------------------------------------------------------------

    def arrived(self, peer: bytes, frames: list[bytes], incarnation: int) -> None:
        """Queue a message, unless it was sent to an earlier incarnation."""
        if self.alive and incarnation == self.incarnations:
            self._inbound.append((peer, frames))
            self._wake_soon()

    def receive(self) -> tuple[bytes, list[bytes]] | None:
        """Return the next (connection, frames), or None."""
        return self._inbound.popleft() if self._inbound else None

    def poll_disconnects(self) -> list[bytes]:
        """Report no broken connections: the only one ends with this process or with the head."""
        return []

    def send(self, _peer: bytes, *frames: bytes) -> bool:
        """Send a message to the head, with a random delay and in order."""
        if self.peer is None or not self.peer.is_up:
            return False
        peer, incarnation = self.peer, self.incarnations
        delay_s = self.world.rng.expovariate(1 / 0.0001)
        peer.last = max(peer.last, self.world.now + delay_s)
        self.world.at(peer.last, "gcs", lambda: peer.arrived(list(frames), incarnation))
        return True

    def can_send(self, _peer: bytes) -> bool:
        """Return True, because the simulated connection has no backpressure."""
        return True

    def _publish_leader_info(self, connection: bytes) -> None:
        self.send(connection, b"", self.leader_info)

    # -- event loop ------------------------------------------------------------------------------

    def _wake_soon(self) -> None:
        if not self._waking:
            self._waking = True
            self.world.after(self.world.rng.expovariate(1 / 0.0003), "gcs", self._run_iteration)

    def _run_iteration(self) -> None:
        self._waking = False
        if not self.alive:
            return
        self._receive_all(self.world.now)
        self.raft_node.run(self.world.now, self.world.now, self._peers.send, self._peers.can_send)
        if self.world.now >= self._checkpoint_at:
            self._checkpoint_at = self.world.now + _CHECKPOINT_S
            with contextlib.suppress(GcsUnavailableError):
                self.store.checkpoint()
        self.raft_node.check()
        self._peers.check()
        self._tick_later()

    def _tick_later(self) -> None:
        due = self.raft_node.next_deadline()
        if self.raft_node.has_requests:
            due = min(due, self.world.now + 0.1)  # The commit failed; retry it.
        due = max(due, self.world.now + 0.001)
        if self._due <= self.world.now or due < self._due:
            self._due = due
            self.world.at(due, "gcs", self._wake_soon)

    def _log(self, text: str) -> None:
        raise AssertionError(f"the GCS: {text}")


class SimGcsPeer:
    """A node's connection to its GCS process. Simulates zray/net/gcs_stream.py."""

    def __init__(self, node: SimNode, gcs: SimGcs) -> None:
        self.node = node
        self.world = node.world
        self.gcs = gcs
        self.is_up = False
        self.last = 0.0
        """The arrival time of the last message in flight to this node."""
        self.descriptor = node.add_descriptor(self)
        self._sent_until = 0.0
        self._has_sent = False
        self._received: deque[list[bytes]] = deque()
        self.address: str = node.cluster.inbox.address
        gcs.connections.append(self)
        if gcs.leader_peer is None and gcs.alive:
            gcs.leader_peer = self
        self._connect()
        gcs.announce_leader()

    def notify_leader(self) -> None:
        """Deliver a leader notification from this node's GCS process."""
        frames = [b"", self.gcs.leader_info]
        self.world.after(
            self.world.rng.expovariate(1 / 0.0003), "gcs", lambda: self._deliver(frames)
        )

    def _deliver(self, frames: list[bytes]) -> None:
        if not self.node.dead:
            self._received.append(frames)
            self.node.wake_soon()

    @property
    def readable(self) -> bool:
        return bool(self._received)

    def _connect(self) -> None:
        if self.gcs.alive and self.gcs.leader_peer is self and not self.node.dead:
            self.is_up = True
            self.gcs.peer = self
        elif not self.node.dead:
            self.world.after(self.world.rng.uniform(*_REDIAL_S), "gcs", self._connect)

    def broken(self) -> None:
        """Handle the death of the GCS process by reconnecting."""
        self.is_up = False
        self._connect()

    def arrived(self, frames: list[bytes], incarnation: int) -> None:
        """Queue a message, unless it is from an earlier incarnation of the GCS."""
        if incarnation == self.gcs.incarnations and self.is_up:
            self._has_sent = True
            self._received.append(frames)
            self.node.wake_soon()

    def send(self, *frames: bytes) -> bool:
        if self.gcs.leader_peer is not self and len(self.gcs.connections) > 1:
            if frames[0] == b"":
                self.notify_leader()
            return True  # A follower drops messages for the leader.
        if not self.is_up:
            return False
        gcs, incarnation = self.gcs, self.gcs.incarnations
        delay_s = self.world.rng.expovariate(1 / 0.0001)
        self._sent_until = max(self._sent_until, self.world.now + delay_s)
        identity = self.node.node_id
        self.world.at(
            self._sent_until, "gcs", lambda: gcs.arrived(identity, list(frames), incarnation)
        )
        return True

    def has_message(self) -> bool:
        return bool(self._received)

    def receive(self) -> list[bytes] | None:
        return self._received.popleft() if self._received else None

    is_mid_message = False

    def take_activity(self) -> tuple[bool, bool]:
        """Return whether the process has sent, and whether it has read, since the last call."""
        has_sent, self._has_sent = self._has_sent, False
        return has_sent, False

    def close(self, _linger_ms: int = 0) -> None:
        self.is_up = False


class SimGcsProcess:
    """A stub for the GCS child process in brokers/gcs_client/process.py."""

    endpoint = "ipc://sim"
    voter = b""
    cluster = ""
    has_other_voters = False
    due_s = 60.0
    starts = 1
    restarts = 0

    def __init__(self, gcs: SimGcs) -> None:
        if not gcs.connections:
            gcs.start()

    def tick(self, _now: float) -> None:
        return

    def on_activity(self, _now: float) -> None:
        return

    def stop(self) -> None:
        return


class SimProber:
    """Probes whether a node's port is closed. Simulates zray/net/tcp_probe.py."""

    def __init__(self, world: NodesWorld, wake: Callable[[], object]) -> None:
        self.world = world
        self._wake = wake
        self._gone: list[bytes] = []

    def probe(self, name: bytes, address: str) -> None:
        if is_outbound_only(address):
            return
        delay_s = self.world.rng.uniform(*_PROBE_S)
        self.world.after(delay_s, "probe", lambda: self._check_port(name, address))

    def _check_port(self, name: bytes, address: str) -> None:
        # A probe is inconclusive if the node is alive or partitioned, or if its port was reused.
        if name not in self.world.nodes and address not in self.world.inboxes:
            self._gone.append(name)
            self._wake()

    def take_dead(self) -> list[bytes]:
        gone, self._gone = self._gone, []
        return gone
