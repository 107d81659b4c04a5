"""The simulated GCS process: the real server's rules and replica over a store in memory.

What    SimGcs dies at any step of a commit, with the power of its machine or alone, and opens again
        from its log and its tables (tests/sim/disk.py); its answers may die with it.
        SimGcsPeer is the head's way to it, by which all nodes speak: nothing waits there while
        there is no process, and what was under way is lost without a word. So sessions repeat
        commands, and the replica sees them twice.
        Where several nodes have the tables it goes on beside another one when its node dies. What
        they say to each other is not played here: all have what is committed.
Never   answers before the commit.
"""

from __future__ import annotations

import contextlib
import random
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from tests.sim.disk import Fuse, PowerCut, SimFolder, SimTables
from zray.brokers.gcs.permissions import Permissions
from zray.brokers.gcs.proxied_clients import Peers
from zray.brokers.gcs.raft_node import RaftNode
from zray.brokers.gcs.server import GcsServer
from zray.brokers.storage.wal import WriteAheadLog
from zray.brokers.storage.wal_store import WalStore
from zray.errors import GcsUnavailableError
from zray.protocol.packing import packb

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld
    from tests.sim.node import SimNode

_REDIAL_S = (0.02, 0.2)
_PROBE_S = (0.0005, 0.01)
_START_S = (0.3, 1.5)
"""A GCS process takes so long to be there again."""
_ELECTION_S = (0.2, 0.6)
_MAJORITY = 2
"""Of the three nodes that have the tables, where one is not alone with them."""
_HISTORY_LEN = 1000
_LOG_FILE_BYTES = 20_000
_CHECKPOINT_S = 1.0
_STEPS_MAX = 6
"""Of a commit, at which it dies."""


class SimGcs(GcsServer):
    """The GCS process, life after life, and its link to who brings all others."""

    def __init__(self, world: NodesWorld) -> None:
        self.world = world
        self._luck = random.Random(world.rng.random())
        self.fuse = Fuse()
        self._folder = SimFolder(self._luck, self.fuse, reserves=False)
        self._tables = SimTables(self.fuse)
        self.store = self._opened()
        self._checkpoint_at = 0.0
        self.alive = False
        self.lives = 0
        self._starts = 0
        """Heads that have died: what they were about to start does not come."""
        self.peer: SimGcsPeer | None = None
        self.beside: SimGcsPeer | None = None
        """The way of the node beside which it leads."""
        self.ways: list[SimGcsPeer] = []
        """Those of all nodes that have the tables, while they live."""
        self._log_lines = 0
        self._waking = False
        self._due = -1.0

    def start(self) -> None:
        """Open what is committed."""
        self.lives += 1
        self.alive = True
        self.store = self._opened()
        self._checkpoint_at = self.world.now + _CHECKPOINT_S
        self.raft_node = RaftNode(
            self.store,
            voter_id=b"simvoter",
            address="",
            bootstrap=True,
            send=lambda _address, _frame: None,
            now=self.world.now,
            wall=self.world.now,
            random=self._luck.random,
        )
        self._permissions = Permissions(self._session_identity)
        self._peers = Peers(self)
        self._inbound: deque[tuple[bytes, list[bytes]]] = deque()
        self.world.tell(f"the GCS serves, life {self.lives}")
        self._tick_later()

    def _opened(self) -> WalStore:
        log = WriteAheadLog(
            self._folder,
            Path("log"),
            file_bytes=_LOG_FILE_BYTES,
            new_salt=lambda: self._luck.randbytes(8),
        )
        return WalStore(self._tables, log, has_voters=True, history_len_max=_HISTORY_LEN)

    def crash(self, *, again: bool = True) -> None:
        """SIGKILL, before or after the commit of what has come; its head starts it again."""
        if not again:
            self._starts += 1
        if not self.alive:
            return
        self.world.tell("the GCS CRASHES")
        if self.world.rng.random() < 0.5:
            self._receive_all(self.world.now)
            self.fuse.steps = self._luck.randrange(_STEPS_MAX)
            with contextlib.suppress(PowerCut):
                self.raft_node.run(self.world.now, self.world.now, lambda _peer, _frame: False)
            self.fuse.steps = None
        if self._luck.random() < 0.5:
            self._folder.lose_power()
        self.alive = False
        if self.peer is not None:
            self.peer.broken()
        if again:
            starts = self._starts
            delay_s = self.world.rng.uniform(*_START_S)
            # Unless its head has died since.
            self.world.after(
                delay_s, "gcs", lambda: self.start() if starts == self._starts else None
            )

    # -- the nodes that have the tables ----------------------------------------------------------

    def node_died(self, node: SimNode) -> None:
        """A node is gone, and what ran beside it."""
        self.ways = [way for way in self.ways if way.node is not node]
        if self.beside is not None and self.beside.node is node:
            self.beside = None
            self.crash(again=False)
            self._elect_later()

    def _elect_later(self) -> None:
        self.world.after(self.world.rng.uniform(*_ELECTION_S), "gcs", self._elect)

    def _elect(self) -> None:
        if self.alive or not self.ways:
            return
        if len(self.ways) < _MAJORITY:
            self._elect_later()
            return
        self.beside = self._luck.choice(self.ways)
        self.start()
        self.tell_ways()

    def tell_ways(self) -> None:
        """Tell all nodes that have the tables who leads."""
        for way in self.ways:
            way.learn()

    @property
    def place(self) -> bytes:
        """Return what a GCS process tells its node of who leads."""
        leader = "" if self.beside is None else self.beside.address
        return packb((self.lives, leader, [way.address for way in self.ways]))

    # -- its link --------------------------------------------------------------------------------

    def arrived(self, peer: bytes, frames: list[bytes], life: int) -> None:
        """A message has come for this life."""
        if self.alive and life == self.lives:
            self._inbound.append((peer, frames))
            self._wake_soon()

    def receive(self) -> tuple[bytes, list[bytes]] | None:
        """Return (connection, frames), as a link does."""
        return self._inbound.popleft() if self._inbound else None

    def poll_disconnects(self) -> list[bytes]:
        """Return nobody: the one connection there is ends with this process or its head."""
        return []

    def send(self, _peer: bytes, *frames: bytes) -> bool:
        """Send a message, as a link does."""
        if self.peer is None or not self.peer.is_up:
            return False
        peer, life = self.peer, self.lives
        delay_s = self.world.rng.expovariate(1 / 0.0001)
        peer.last = max(peer.last, self.world.now + delay_s)
        self.world.at(peer.last, "gcs", lambda: peer.arrived(list(frames), life))
        return True

    def can_send(self, _peer: bytes) -> bool:
        """Return True, as a link does that is not full."""
        return True

    def _publish_leader_info(self, connection: bytes) -> None:
        self.send(connection, b"", self.place)

    # -- its loop --------------------------------------------------------------------------------

    def _wake_soon(self) -> None:
        if not self._waking:
            self._waking = True
            self.world.after(self.world.rng.expovariate(1 / 0.0003), "gcs", self._turn)

    def _turn(self) -> None:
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
            due = min(due, self.world.now + 0.1)  # Its commit has failed.
        due = max(due, self.world.now + 0.001)
        if self._due <= self.world.now or due < self._due:
            self._due = due
            self.world.at(due, "gcs", self._wake_soon)

    def _log(self, text: str) -> None:
        raise AssertionError(f"the GCS: {text}")


class SimGcsPeer:
    """The head's way to the GCS. See zray/net/gcs_stream.py."""

    def __init__(self, node: SimNode, gcs: SimGcs) -> None:
        self.node = node
        self.world = node.world
        self.gcs = gcs
        self.is_up = False
        self.last = 0.0
        """When the last message to it that is under way arrives."""
        self.descriptor = node.add_descriptor(self)
        self._sent_until = 0.0
        self._received: deque[list[bytes]] = deque()
        self.address: str = node.cluster.inbox.address
        gcs.ways.append(self)
        if gcs.beside is None and gcs.alive:
            gcs.beside = self
        self._connect()
        gcs.tell_ways()

    def learn(self) -> None:
        """The process beside this node says who leads."""
        told = [b"", self.gcs.place]
        self.world.after(self.world.rng.expovariate(1 / 0.0003), "gcs", lambda: self._hear(told))

    def _hear(self, frames: list[bytes]) -> None:
        if not self.node.dead:
            self._received.append(frames)
            self.node.wake_soon()

    @property
    def readable(self) -> bool:
        return bool(self._received)

    def _connect(self) -> None:
        if self.gcs.alive and self.gcs.beside is self and not self.node.dead:
            self.is_up = True
            self.gcs.peer = self
        elif not self.node.dead:
            self.world.after(self.world.rng.uniform(*_REDIAL_S), "gcs", self._connect)

    def broken(self) -> None:
        """The GCS process is dead; this end dials again by itself."""
        self.is_up = False
        self._connect()

    def arrived(self, frames: list[bytes], life: int) -> None:
        """A message has come of that life of the GCS."""
        if life == self.gcs.lives and self.is_up:
            self._received.append(frames)
            self.node.wake_soon()

    def send(self, *frames: bytes) -> bool:
        if self.gcs.beside is not self and len(self.gcs.ways) > 1:
            if frames[0] == b"":
                self.learn()
            return True  # It drops what is meant for who leads.
        if not self.is_up:
            return False
        gcs, life = self.gcs, self.gcs.lives
        delay_s = self.world.rng.expovariate(1 / 0.0001)
        self._sent_until = max(self._sent_until, self.world.now + delay_s)
        identity = self.node.node_id
        self.world.at(self._sent_until, "gcs", lambda: gcs.arrived(identity, list(frames), life))
        return True

    def has_message(self) -> bool:
        return bool(self._received)

    def receive(self) -> list[bytes] | None:
        return self._received.popleft() if self._received else None

    is_midway = False

    def take_activity(self) -> tuple[bool, bool]:
        return False, False

    def close(self, _linger_ms: int = 0) -> None:
        self.is_up = False


class SimGcsProcess:
    """The child of the head's that SimGcs stands for. See brokers/gcs_client/process.py."""

    endpoint = "ipc://sim"
    voter = b""
    cluster = ""
    has_other_voters = False
    due_s = 60.0
    starts = 1

    def __init__(self, gcs: SimGcs) -> None:
        if not gcs.ways:
            gcs.start()

    def tick(self, _now: float) -> None:
        return

    def heard(self, _now: float) -> None:
        return

    def stop(self) -> None:
        return


class SimProber:
    """Looks whether a port is listened to. See zray/net/tcp_probe.py."""

    def __init__(self, world: NodesWorld, wake: Callable[[], object]) -> None:
        self.world = world
        self._wake = wake
        self._gone: list[bytes] = []

    def probe(self, name: bytes, address: str) -> None:
        delay_s = self.world.rng.uniform(*_PROBE_S)
        self.world.after(delay_s, "probe", lambda: self._look(name, address))

    def _look(self, name: bytes, address: str) -> None:
        # Of somebody who is cut off, or lives, there is nothing to say; nor where another listens.
        if name not in self.world.nodes and address not in self.world.inboxes:
            self._gone.append(name)
            self._wake()

    def take_dead(self) -> list[bytes]:
        gone, self._gone = self._gone, []
        return gone
