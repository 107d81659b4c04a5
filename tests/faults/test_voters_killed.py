"""One of three voters is killed at each call to its disk, and before each word to the others.

What    A call of the leader or of a follower hangs, and the process in it is killed: at the write
        to the log, at the wait for the disk, before the acknowledgement and before the answer,
        while the tables take over what the log has, while a file is made, while a copy of the
        tables takes the place of its own. Each key is put once and may not be overwritten, so the
        answer "it was new" tells of a write that was done twice, and a missing key of a lost one.
Never   waits for a time.
"""

from __future__ import annotations

import time
from itertools import count

import pytest

from tests.brokers.gcs.test_raft_processes import WAIT_S, Place, Places, places
from tests.faults.injection import Faults
from zray.brokers.storage.lmdb_env import WAL_DIRECTORY

__all__ = ["places"]

DISK = ("write", "sync", "room", "name")
STEPS_MAX = 20
VALUE = bytes(600_000)
"""Some of them fill a file of the log."""

BOUNDARIES = (
    ("write", WAL_DIRECTORY, 0),
    ("send", "", 0),
    ("sync", WAL_DIRECTORY, 0),
    ("room", WAL_DIRECTORY, 0),  # A file is made.
    ("write", "data.mdb", 0),
    ("name", WAL_DIRECTORY, 0),  # A file is removed.
    ("send", "", 1),
    ("sync", "data.mdb", 0),
)
"""The call before which a voter is killed, what it is about, and how many such calls succeed."""

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(150)]


class Writer:
    """It puts keys, each once, and remembers which."""

    def __init__(self, places: Places) -> None:
        self.places = places
        self.numbers = count()
        self.answers: dict[bytes, list[object]] = {}

    def until_hanging(self, faults: Faults) -> None:
        """Put keys until a call hangs; the last one may be unanswered."""
        while not faults.failed:
            key = b"%d" % next(self.numbers)
            answer = self.answers[key] = []
            self.places.start(answer, "KV_PUT", "n", key, VALUE, False)
            while not (answer or faults.failed):
                self.places.step()

    def check(self) -> None:
        """Wait for all answers, and look that each key is there and was put once."""
        deadline = time.monotonic() + WAIT_S
        while not all(self.answers.values()):
            assert time.monotonic() < deadline, "a write is not answered"
            self.places.step()
        assert [got for got in self.answers.values() if got != [(True, None)]] == []
        assert all(self.places.ask("KV_EXISTS", "n", key) for key in self.answers)


def kill(places: Places, victim: Place, faults: Faults) -> None:
    """Kill a voter in its call, and start it again."""
    places.lose(victim)
    faults.heal()
    victim.process.start()
    victim.connect()


def await_whole(places: Places) -> None:
    """Wait until three vote and have all."""
    deadline = time.monotonic() + WAIT_S
    while True:
        rows = places.ask("VOTERS")
        assert time.monotonic() < deadline, rows
        if [row[2] for row in rows] == ["voter"] * 3 and len({row[3] for row in rows}) == 1:
            return


def test_each_write_happens_once_whichever_voter_is_killed_and_where(
    faults: Faults, places: Places, request: pytest.FixtureRequest
) -> None:
    """At one boundary the leader, at the next a follower; with --every-fault both at each."""
    every = request.config.getoption("--every-fault")
    cases = [(*one, leads) for leads in (True, False) for one in BOUNDARIES]
    if not every:
        cases = [(*one, number % 2 == 0) for number, one in enumerate(BOUNDARIES)]
    for one in places.all[1:]:
        places.ask("VOTER_ADD", one.voter_id, one.address)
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


def test_a_voter_that_is_killed_while_it_takes_over_the_tables_has_all_in_the_end(
    faults: Faults, places: Places
) -> None:
    keys = [b"%d" % number for number in range(8)]
    for key in keys:
        assert places.ask("KV_PUT", "n", key, VALUE, False) is True
    joining = places.all[1]
    places.ask("VOTER_ADD", joining.voter_id, joining.address)
    for step in faults.steps(STEPS_MAX):
        pid = joining.process.process.pid
        faults.fail(*DISK, pid=pid, skip=step, count=1, delay_s=600)
        while not faults.failed and places.ask("VOTERS")[1][3] < len(keys):
            places.step()
        kill(places, joining, faults)
    third = places.all[2]
    places.ask("VOTER_ADD", third.voter_id, third.address)
    await_whole(places)
    places.ask("VOTER_LEAD", joining.voter_id)
    deadline = time.monotonic() + WAIT_S
    while places.leader is not joining:
        assert time.monotonic() < deadline
        places.step()
    assert [places.ask("KV_GET", "n", key) for key in keys] == [VALUE] * len(keys)
