"""Simulates Raft voters in one process, with instant delivery except across partitions."""

import random
from collections import deque
from itertools import count
from pathlib import Path

from msgspec.structs import astuple

from tests.sim.disk import DiskFaults, SimDirectory, SimTables
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs import wire
from zray.brokers.gcs.raft_node import RaftNode
from zray.brokers.storage.wal import WriteAheadLog
from zray.brokers.storage.wal_store import WalStore
from zray.protocol.codec import encode

SESSION = b"s" * 16
PEER = b"node0001"


class One:
    """One voter with its disk."""

    def __init__(self, world: World, number: int, *, begins: bool) -> None:
        self.world = world
        self.address = f"tcp://voter:{number}"
        self.voter_id = b"voter%03d" % number
        self.rng = random.Random(number)
        self.folder = SimDirectory(self.rng, DiskFaults())
        self.tables = SimTables(DiskFaults())
        self.begins = begins
        self.told: list[tuple[int, list[object]]] = []
        """The messages that the voter has sent to the session."""
        self.open()

    def open(self) -> None:
        """Start or restart the voter."""
        log = WriteAheadLog(self.folder, Path("log"), file_bytes=20_000, new_salt=self._mark)
        self.store = WalStore(self.tables, log, has_voters=True)
        self.voter = RaftNode(
            self.store,
            voter_id=self.voter_id,
            address=self.address,
            bootstrap=self.begins,
            send=lambda to, frame: self.world.coming.append((self.address, to, frame)),
            now=self.world.now,
            wall=self.world.now,
            random=self.rng.random,
        )

    def _mark(self) -> bytes:
        return self.rng.randbytes(8)

    def run(self) -> None:
        """Run one iteration of the event loop."""
        self.voter.run(self.world.now, self.world.now, self._tell)
        self.voter.check()

    def _tell(self, _peer: bytes, frame: bytes) -> bool:
        message = wire.decode_from_gcs(frame)
        self.told.append((type(message), [*astuple(message)]))
        return True

    def hear(self, *commands: tuple[str, tuple[object, ...]], soft: bool = False) -> None:
        """Deliver session commands to this voter, which must be a leader."""
        packed = [encode(command) for command in commands]
        assert self.voter.leader is not None
        if soft:
            frame = encode(wire.Soft(SESSION, 1, packed))
        else:
            number = next(self.world.numbers)
            self.world.numbers = count(number + len(packed))
            frame = encode(wire.Commands(SESSION, 1, number, packed))
        self.voter.leader.on_message(PEER, frame, self.world.now)

    def said(self, kind: int) -> list[list[object]]:
        """Return the fields of the sent messages of one kind."""
        return [fields for each, fields in self.told if each == kind]


class World:
    """A group of voters, the first of which starts the cluster."""

    def __init__(self, number: int) -> None:
        self.now = 100.0
        self.numbers = count(1)
        self.coming: deque[tuple[str, str, bytes]] = deque()
        self.cut: set[str] = set()
        """The addresses of partitioned voters."""
        self.voters = [One(self, each, begins=each == 0) for each in range(number)]
        self.settle()
        self.voters[0].hear(gcs_commands.SessionOpen("test"))
        self.settle()

    def settle(self) -> None:
        """Deliver messages until none is in flight."""
        for _ in range(200):
            for one in self.voters:
                one.run()
            if not self.coming:
                return
            for _ in range(len(self.coming)):
                sender, to, frame = self.coming.popleft()
                for one in self.voters:
                    if one.address == to and not {sender, to} & self.cut:
                        one.voter.on_message(frame, self.now)
        raise AssertionError("the voters never become idle")

    def passes(self, seconds: float) -> None:
        """Advance time."""
        until = self.now + seconds
        while self.now < until:
            self.now += 0.05
            self.settle()

    def add(self, *others: One) -> None:
        """Make the leader add the given voters."""
        for other in others:
            self.leader.hear(gcs_commands.VoterAdd(other.voter_id, other.address))
        self.passes(1.0)

    @property
    def leader(self) -> One:
        """The leader with the highest term."""
        leading = [one for one in self.voters if one.voter.leader is not None]
        return max(leading, key=lambda one: one.voter.raft.term)
