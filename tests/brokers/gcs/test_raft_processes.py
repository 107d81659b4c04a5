"""Tests three real GCS processes, with the test relaying messages in place of their nodes."""

import os
import select
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.brokers.gcs.gcs_process import GcsProcess
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs.proxied_clients import VOTER, WatchLeader
from zray.brokers.gcs_client.session import GcsSession
from zray.net.gcs_stream import GcsPeer
from zray.protocol.codec import encode
from zray.protocol.packing import unpackb

pytestmark = pytest.mark.cluster

ROUNDS = 3
WAIT_S = 20.0


class Place:
    """A fake node for one GCS process."""

    def __init__(self, folder: Path, number: int) -> None:
        folder.mkdir()
        self.address = f"tcp://127.0.0.1:{number + 1}"
        self.process = GcsProcess(folder, address=self.address, begins=number == 0)
        self.news: tuple[int, str, list[str]] = (0, "", [])
        self.connect()

    def connect(self) -> None:
        """Connect to a started process."""
        self.link = GcsPeer(self.process.endpoint, b"the node")
        assert self.link.send(b"", encode(WatchLeader()))
        self.is_there = True

    @property
    def voter_id(self) -> bytes:
        return bytes.fromhex(self.process.report["voter"])


class Places:
    """The three fake nodes and a session with the current leader."""

    def __init__(self, folder: Path) -> None:
        self.all = [Place(folder / str(number), number) for number in range(3)]
        self.leader: Place | None = None
        self.session = GcsSession(
            send=self._send, new_id=lambda: os.urandom(16), now=time.monotonic()
        )

    def _send(self, frame: bytes) -> bool:
        return self.leader is not None and self.leader.is_there and self.leader.link.send(frame)

    def step(self) -> None:
        """Relay the messages that have arrived."""
        there = [one for one in self.all if one.is_there]
        if not any(one.link.has_message() for one in there):
            select.select([one.link.descriptor for one in there], [], [], 0.01)
        for one in there:
            while (frames := one.link.receive()) is not None:
                self._take(one, frames)
        _term, address, _voters = max((one.news for one in there), default=(0, "", []))
        leader = next((one for one in there if one.address == address), None)
        if leader is not None and leader is not self.leader:
            self.leader = leader
            self.session.on_rerouted()
        self.session.tick(time.monotonic())

    def _take(self, one: Place, frames: list[bytes]) -> None:
        if len(frames) == 1:
            self.session.on_frame(frames[0], time.monotonic())
        elif len(frames) == 2:
            term, leader, voters, *_rest = unpackb(frames[1])
            one.news = (term, leader, voters)
        else:
            assert frames[0] == VOTER
            to = next(other for other in self.all if other.address.encode() == frames[1])
            if to.is_there:
                to.link.send(b"its node", VOTER, frames[2])

    def start(self, got: list[Any], command: Command) -> None:
        """Send a request to the leader; the list receives (result, error)."""
        self.session.request(command, lambda *done: got.append(done), timeout_s=WAIT_S)

    def ask(self, command: Command) -> Any:
        """Send a request to the leader and wait for the reply."""
        got: list[Any] = []
        self.start(got, command)
        deadline = time.monotonic() + 2 * WAIT_S
        while not got:
            assert time.monotonic() < deadline, [one.news for one in self.all]
            self.step()
        result, error = got[0]
        if error is not None:
            raise error
        return result

    def lose(self, one: Place) -> None:
        """Kill a GCS process and notify the others, as its node would."""
        one.process.kill()
        one.link.close()
        one.is_there = False
        one.news = (0, "", [])
        for other in self.all:
            if other.is_there:
                other.link.send(one.address.encode(), VOTER, b"")


@pytest.fixture
def places() -> Iterator[Places]:
    with tempfile.TemporaryDirectory(prefix="gcs") as folder:
        made = Places(Path(folder))
        yield made
        for one in made.all:
            if one.is_there:
                one.link.close()
            one.process.close()


@pytest.mark.slow
def test_a_client_is_served_again_when_the_leader_is_killed(places: Places) -> None:
    for one in places.all[1:]:
        places.ask(gcs_commands.VoterAdd(one.voter_id, one.address))
    deadline = time.monotonic() + WAIT_S
    while [row[2] for row in places.ask(gcs_commands.Voters())] != ["voter"] * 3:
        assert time.monotonic() < deadline
    written = 0
    for _ in range(ROUNDS):
        for _ in range(30):
            assert places.ask(gcs_commands.KvPut("n", b"%d" % written, b"v", False)) is True
            written += 1
        leader = places.leader
        assert leader is not None
        places.lose(leader)
        assert places.ask(gcs_commands.KvPut("n", b"%d" % written, b"v", False)) is True
        written += 1
        leader.process.start()
        leader.connect()
    keys, _more = places.ask(gcs_commands.KvKeys("n", b"", limit=1000, after=b""))
    assert len(keys) == written


@pytest.mark.slow
def test_a_paused_leader_is_replaced_and_then_becomes_a_follower(places: Places) -> None:
    for one in places.all[1:]:
        places.ask(gcs_commands.VoterAdd(one.voter_id, one.address))
    deadline = time.monotonic() + WAIT_S
    while [row[2] for row in places.ask(gcs_commands.Voters())] != ["voter"] * 3:
        assert time.monotonic() < deadline
    stopped = places.leader
    assert stopped is not None
    stopped.process.process.send_signal(signal.SIGSTOP)
    assert places.ask(gcs_commands.KvPut("n", b"k", b"v", False)) is True
    assert places.leader is not stopped
    stopped.process.process.send_signal(signal.SIGCONT)
    while (
        next(row for row in places.ask(gcs_commands.Voters()) if row[0] == stopped.voter_id)[5]
        > 0.5
    ):
        assert time.monotonic() < deadline + WAIT_S
    assert places.leader is not stopped
