"""Tests that no step, call or request gets the outcome of another that looks like it.

stored_jobs_2.tar.xz has the directory that the first run of JOBS has left under release 0.6, and
stored_jobs_3.tar.xz that of the complete fingerprints. Never write one again.
"""

import operator
from dataclasses import dataclass, field
from pathlib import Path

import attrs
import pytest

import zray
from tests.cluster.durable_methods import PLAIN, World, create, get
from zray.errors import CallRecoveryError, OptionError

JOBS = """
import dataclasses, os, sys, time, zray

@dataclasses.dataclass
class Job:
    priority: int
    item: str = dataclasses.field(compare=False)

def run_of(_job):
    return open("run").read()

def hang_in_first_run(name):
    open(name + ".hangs", "w").close()
    while run_of(None) == "first":
        time.sleep(0.1)

class Desk:
    def __init__(self, name):
        self.name, self.rows, self.jobs = name, [], [Job(1, "a"), Job(1, "b")]

    def enter(self, job, *_others):
        self.rows.append(run_of(job))
        return self.rows[-1]

    def work(self, ledger):
        def local():
            return run_of(None)

        job = Job(1, "a")
        if self.name == "key":  # Its first record is a call, and that of the others a step.
            zray.get(ledger.enter.remote(job))
        self.rows += zray.step(run_of, job), zray.step(lambda: run_of(job)), zray.step(local)
        assert zray.step(lambda: self.jobs[1]) is self.jobs[1]
        self.rows.append(zray.get(ledger.enter.remote(job, local, [zray.put(job)])))
        zray.step(hang_in_first_run, self.name)

    def read(self):
        return self.rows

open("run", "w").write(sys.argv[1])
zray.init("local", num_cpus=1)
keys = zray.KeyedActors(Desk, name="keys", shards=1, durable="data")
assert zray.get(keys["front"].enter.options(request_id="1").remote(Job(1, "a"))) == "first"
desks = {"key": keys["key"]}
for name, recovery in (("ledger", "state"), ("state", "state"), ("replay", "replay")):
    options = dict(name=name, recovery=recovery, durable="data", num_cpus=0)
    desks[name] = zray.remote(Desk).options(**options).remote(name)
ledger = desks.pop("ledger")
for name, desk in desks.items():
    if sys.argv[1] == "first":
        desk.work.remote(ledger)
        while not os.path.exists(name + ".hangs"):
            time.sleep(0.05)
    else:
        assert zray.get(desk.read.remote()) == ["first"] * 4
assert zray.get(ledger.read.remote()) == ["first"] * 4
"""


@dataclass(order=True)
class Job:
    priority: int
    item: object = field(compare=False)


@dataclass(slots=True, frozen=True)
class SlottedJob:
    priority: int
    item: object = field(compare=False)


@attrs.define
class AttrsJob:
    priority: int
    item: object = attrs.field(eq=False)


@pytest.mark.slow
@pytest.mark.usefixtures("node")
class TestRepeats:
    @pytest.fixture
    def world(self, tmp_path):
        return World(tmp_path)

    @PLAIN
    def test_a_repeat_with_another_lambda_is_refused(self, kind, world):
        def body(_self):
            if world.has("crashed"):
                return zray.step(lambda: world.ask("refund"))
            return zray.step(lambda: world.ask("charge")), world.crash()

        with pytest.raises(CallRecoveryError, match="with other arguments or code"):
            get(create(kind).run.remote(body))
        assert world.questions == ["charge"]

    @pytest.mark.parametrize("kind", ["state", "key"])
    @pytest.mark.parametrize("cls", [Job, SlottedJob, AttrsJob])
    def test_equal_jobs_keep_their_own_outcomes_in_another_order(self, kind, cls, world):
        def body(_self, ledger):
            jobs = [cls(1, each) for each in sorted("ab", reverse=world.has("crashed"))]
            steps = [(x.item, zray.step(operator.attrgetter("item"), x)) for x in jobs]
            calls = [(x.item, zray.get(ledger.add.remote(x)).item) for x in jobs]
            world.crash()
            return steps + calls

        pairs = get(create(kind).run.remote(body, ledger := create("state")))
        assert pairs == [("b", "b"), ("a", "a")] * 2
        assert len(get(ledger.read.remote())) == 2

    def test_a_retried_task_gets_the_reply_for_each_job(self, world):
        @zray.remote(num_cpus=0)
        def client(ledger):
            jobs = [Job(1, each) for each in sorted("ab", reverse=world.has("crashed"))]
            direct = [zray.get(ledger.add.remote(each)).item for each in jobs]
            stored = [zray.get(ledger.add.remote(zray.put(each))).item for each in jobs]
            world.crash()
            return direct + stored

        assert get(client.remote(ledger := create("state"))) == [*"baba"]
        assert len(get(ledger.read.remote())) == 4

    def test_a_request_id_answers_no_other_job(self):
        add = create("key").add.options(request_id="1")
        assert [get(add.remote(Job(1, "a"))).item for _ in range(2)] == ["a", "a"]
        with pytest.raises(OptionError, match="had other arguments"):
            get(add.remote(Job(1, "b")))

    def test_a_repeat_gets_no_equal_record_in_place_of_the_chosen_one(self, world):
        def body(self):
            self.jobs = [Job(1, [each]) for each in sorted("ab", reverse=world.has("crashed"))]
            job = zray.step(lambda: self.jobs[0])
            world.crash()
            return job.item

        with pytest.raises(CallRecoveryError, match="finds changed or gone"):
            get(create("state").run.remote(body))


@pytest.mark.slow
@pytest.mark.mandatory
@pytest.mark.introspection
@pytest.mark.parametrize("kind", ["2", "3"])
def test_the_stored_fingerprints_of_each_kind_match(place, kind):
    place.unpack(Path(__file__).with_name(f"stored_jobs_{kind}.tar.xz"))
    place.drive(JOBS, "second")
