"""Tests that each write is applied exactly once when a voter is killed in a system call.

The test makes a disk call or a send of the leader or of a follower hang, and kills the process in
it. This covers log appends, syncs, acknowledgements, checkpoints and snapshot installation. Each
key is put once without overwrite, so the reply reveals a duplicate write, and a missing key reveals
a lost one.
"""

import time
from itertools import count

import pytest

from tests.brokers.gcs.test_raft_processes import WAIT_S, Place, Places, places
from tests.faults.injection import Faults
from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.storage.lmdb_env import WAL_DIRECTORY

__all__ = ["places"]

DISK = ("write", "sync", "room", "name")
STEPS_MAX = 20
VALUE = bytes(600_000)
"""A few of these fill one log file."""

BOUNDARIES = (
    ("write", WAL_DIRECTORY, 0),
    ("send", "", 0),
    ("sync", WAL_DIRECTORY, 0),
    ("room", WAL_DIRECTORY, 0),  # Creates a log file.
    ("write", "data.mdb", 0),
    ("name", WAL_DIRECTORY, 0),  # Removes a log file.
    ("send", "", 1),
    ("sync", "data.mdb", 0),
)
"""The crash points, as (call, path, number of matching calls that succeed first)."""

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(150), pytest.mark.slow]


class Writer:
    """Puts unique keys, and records the replies."""

    def __init__(self, places: Places) -> None:
        self.places = places
        self.numbers = count()
        self.answers: dict[bytes, list[object]] = {}

    def until_hanging(self, faults: Faults) -> None:
        """Put keys until a call hangs. The last put may be unanswered."""
        while not faults.failed:
            key = b"%d" % next(self.numbers)
            answer = self.answers[key] = []
            self.places.start(answer, gcs_commands.KvPut("n", key, VALUE, False))
            while not (answer or faults.failed):
                self.places.step()

    def check(self) -> None:
        """Wait for all replies, and check that each key exists and was put once."""
        deadline = time.monotonic() + WAIT_S
        while not all(self.answers.values()):
            assert time.monotonic() < deadline, "a write got no reply"
            self.places.step()
        assert [got for got in self.answers.values() if got != [(True, None)]] == []
        assert all(self.places.ask(gcs_commands.KvExists("n", key)) for key in self.answers)


def kill(places: Places, victim: Place, faults: Faults) -> None:
    """Kill a voter in its hanging call, and restart it."""
    places.lose(victim)
    faults.heal()
    victim.process.start()
    victim.connect()


def await_whole(places: Places) -> None:
    """Wait until all three are voters and have caught up."""
    deadline = time.monotonic() + WAIT_S
    while True:
        rows = places.ask(gcs_commands.Voters())
        assert time.monotonic() < deadline, rows
        if [row[2] for row in rows] == ["voter"] * 3 and len({row[3] for row in rows}) == 1:
            return


@pytest.mark.no_retry
def test_each_write_is_applied_once_when_any_voter_is_killed_at_any_crash_point(
    faults: Faults, places: Places, request: pytest.FixtureRequest
) -> None:
    """The victim alternates between leader and follower. --every-fault tries both everywhere."""
    every = request.config.getoption("--every-fault")
    cases = [(*one, leads) for leads in (True, False) for one in BOUNDARIES]
    if not every:
        cases = [(*one, number % 2 == 0) for number, one in enumerate(BOUNDARIES)]
    for one in places.all[1:]:
        places.ask(gcs_commands.VoterAdd(one.voter_id, one.address))
    await_whole(places)
    writer = Writer(places)
    for call, where, skip, leads in cases:
        victim = next(one for one in places.all if (one is places.leader) == leads)
        pid = victim.process.process.pid
        under = str(victim.process.folder / "gcs" / where) if where else ""
        faults.fail(call, under=under, pid=pid, skip=skip, count=1, delay_s=600)
        writer.until_hanging(faults)
        kill(places, victim, faults)
        await_whole(places)
    writer.check()


def test_a_voter_that_is_killed_while_it_installs_a_snapshot_catches_up(
    faults: Faults, places: Places
) -> None:
    keys = [b"%d" % number for number in range(8)]
    for key in keys:
        assert places.ask(gcs_commands.KvPut("n", key, VALUE, False)) is True
    joining = places.all[1]
    places.ask(gcs_commands.VoterAdd(joining.voter_id, joining.address))
    for step in faults.steps(STEPS_MAX):
        pid = joining.process.process.pid
        faults.fail(*DISK, pid=pid, skip=step, count=1, delay_s=600)
        while not faults.failed and places.ask(gcs_commands.Voters())[1][3] < len(keys):
            places.step()
        kill(places, joining, faults)
    third = places.all[2]
    places.ask(gcs_commands.VoterAdd(third.voter_id, third.address))
    await_whole(places)
    places.ask(gcs_commands.VoterLead(joining.voter_id))
    deadline = time.monotonic() + WAIT_S
    while places.leader is not joining:
        assert time.monotonic() < deadline
        places.step()
    assert [places.ask(gcs_commands.KvGet("n", key)) for key in keys] == [VALUE] * len(keys)
