"""Tests the read-only methods of keys, and zray.set_progress()."""

import asyncio
import threading

import pytest

import zray
from tests.waiting import wait_until
from zray.errors import OptionError, UserError

read_only = zray.method(read_only=True)


def get(refs):
    return zray.get(refs, timeout=60)


@zray.remote(num_cpus=0)
class Gate:
    def __init__(self):
        self.event, self.waiters = asyncio.Event(), 0

    async def wait(self):
        self.waiters += 1
        await self.event.wait()

    def count(self):
        return self.waiters

    def open(self):
        self.event.set()


def me():
    return zray.get_runtime_context().current_actor


class Trip:
    def __init__(self, key):
        self.state, self.log, self.timer = "new", zray.StoredList(), None

    def set(self, state):
        self.state = state
        self.log.append(state)

    def book(self, gate):
        self.set("booking")
        zray.set_progress(progress := {"done": 1})
        progress["done"] = "changed later"
        zray.get(gate.wait.remote())
        self.set("booked")

    def ask(self, other):
        self.state = "asking"
        return zray.get(other.status.remote())

    def arm(self, after_s):
        self.timer = me().set.options(after=after_s).remote("fired")

    def on_message(self, key, value):
        self.set(value)

    def disarm(self):
        zray.cancel(self.timer)

    @read_only
    def status(self):
        return self.state, self.log[:], zray.get_runtime_context().progress

    @read_only
    def outcome_of(self, refs):
        return zray.get(refs[0])

    @read_only
    def scribble(self):
        self.set("scribbled")

    @read_only
    def attempt(self, effect):
        effect(self)

    @read_only
    def entries(self):
        yield from self.log


class AsyncTrip(Trip):
    async def book(self, gate):
        self.set("booking")
        await asyncio.to_thread(zray.set_progress, {"done": 1})
        await gate.wait.remote()
        self.set("booked")

    def rewrite(self, how):
        if how == "replace":
            self.log = zray.StoredList(["other"] * 3)
        else:
            self.log[0] = "other"
            self.log.pop()

    @read_only
    async def slow_read(self, refs):
        await refs[0]
        return self.log[:]


@pytest.fixture(params=[Trip, AsyncTrip])
def trips(node, request):
    made = zray.KeyedActors(request.param, name="trips", shards=1)
    yield made
    made.close()


def begin_booking(trip):
    gate = Gate.remote()
    booking = trip.book.remote(gate)
    wait_until(lambda: get(gate.count.remote()))
    return gate, booking


def test_a_read_sees_the_committed_state_and_the_progress_while_its_key_waits(trips):
    get(trips["a"].set.remote("planned"))
    gate, booking = begin_booking(trips["a"])
    queued = trips["a"].set.remote("last")
    # After 10 s, the shard would let every call run.
    status = zray.get(trips["a"].status.remote(), timeout=8)
    assert status == ("planned", ["planned"], {"done": 1})
    assert get(trips["b"].status.remote()) == ("new", [], None)
    gate.open.remote()
    get([booking, queued])
    log = ["planned", "booking", "booked", "last"]
    assert get(trips["a"].status.remote()) == ("last", log, None)
    assert get([*trips["a"].entries.remote()]) == log


def test_a_read_overtakes_a_call_that_waits_for_its_argument(trips):
    gate, booking = begin_booking(trips["a"])
    chained = [trips["a"].set.remote(booking), trips["a"].set.remote("last")]
    assert get(trips["a"].status.remote()) == ("new", [], {"done": 1})
    gate.open.remote()
    get(chained)
    assert get(trips["a"].status.remote())[1] == ["booking", "booked", None, "last"]


def test_a_plain_wait_still_keeps_the_writes_of_other_keys_out(node):
    trips = zray.KeyedActors(Trip, name="plain", shards=1)
    askers = zray.KeyedActors(Asker, name="askers", shards=1)
    gate, booking = begin_booking(trips["a"])
    writes = [trips["b"].set.remote("direct"), askers[0].ask.remote(trips["c"])]
    for _ in range(200):
        assert [each[0] for each in get([trips[k].status.remote() for k in "bc"])] == ["new"] * 2
    gate.open.remote()
    get([booking, *writes])
    assert [each[0] for each in get([trips[k].status.remote() for k in "bc"])] == [
        "direct",
        "asked",
    ]
    trips.close()
    askers.close()


class Asker:
    def __init__(self, key):
        pass

    async def ask(self, trip):
        await trip.set.remote("asked")


def test_a_read_creates_no_key_and_changes_nothing(trips):
    get([trips["a"].set.remote("kept")])
    get([trips[key].scribble.remote() for key in "ab"])
    assert trips.keys() == ["a"]
    get(trips["a"].set.remote("next"))
    assert get(trips["a"].status.remote()) == ("next", ["kept", "next"], None)


def test_a_key_may_wait_for_its_own_read(trips):
    assert get(trips["a"].ask.remote(trips["a"])) == ("new", [], None)


@pytest.mark.slow
def test_a_read_may_wait_for_the_running_call_of_its_key(node):
    trips = zray.KeyedActors(Trip, name="awaited", shards=1)
    gate, booking = begin_booking(trips["a"])
    read = trips["a"].outcome_of.remote([booking])
    get(trips["a"].status.remote())
    gate.open.remote()
    assert get(read) is None
    trips.close()


@pytest.mark.slow
def test_a_read_may_wait_for_a_task_that_calls_its_key(node):
    @zray.remote
    def write_later(trip, gate):
        get(gate.wait.remote())
        return get(trip.set.remote("written"))

    trips, gate = zray.KeyedActors(Trip, name="awaited", shards=1), Gate.remote()
    read = trips["a"].outcome_of.remote([write_later.remote(trips["a"], gate)])
    get(trips["a"].status.remote())
    gate.open.remote()
    assert get(read) is None
    trips.close()


def test_a_task_and_its_pipelined_reads_get_their_answers(trips):
    get(trips["a"].set.remote("x"))
    read = zray.remote(lambda trip: get([trip.status.remote() for _ in range(300)]))
    assert get(read.remote(trips["a"])) == [("x", ["x"], None)] * 300


@pytest.mark.parametrize(
    ("action", "effect"),
    [
        ("call an actor", lambda self: me().set.remote("x")),
        ("set a timer", lambda self: me().set.options(after=0).remote("x")),
        ("cancel .* a timer", lambda self: zray.cancel(self.timer)),
        ("cancel a task", lambda self: zray.cancel(zray.put(1))),
        ("take a step", lambda self: zray.step(print)),
        ("start a task", lambda self: zray.remote(lambda: 1).remote()),
        ("start a task or an actor", lambda self: Gate.remote()),
        ("kill an actor", lambda self: zray.kill(me())),
        ("subscribe", lambda self: zray.topic("news").subscribe(me().on_message)),
        ("publish", lambda self: zray.topic("news").publish("", 1)),
        ("set the progress", lambda self: zray.set_progress(1)),
    ],
)
def test_an_effect_of_a_read_raises(trips, action, effect):
    get(trips["a"].arm.remote(1000))
    with pytest.raises(UserError, match=f"read_only=True can't .*{action}"):
        get(trips["a"].attempt.remote(effect))
    assert get(trips["a"].status.remote()) == ("new", [], None)


def test_a_read_leaves_the_timers_with_their_key(trips):
    get([trips[key].arm.remote(2) for key in "ab"])
    get([trips[key].status.remote() for key in "ab" * 3])
    get(trips["a"].disarm.remote())
    get(trips["c"].arm.remote(2.1))
    wait_until(lambda: get(trips["c"].status.remote())[0] == "fired")
    assert [get(trips[key].status.remote())[0] for key in "ab"] == ["new", "fired"]


@pytest.mark.parametrize("how", ["change", "replace", "delete"])
def test_a_read_that_waits_keeps_its_snapshot(node, how):
    trips = zray.KeyedActors(AsyncTrip, name="snapshots", shards=1)
    get([trips["a"].set.remote(each) for each in "xyz"])
    gate = Gate.remote()
    read = trips["a"].slow_read.remote([gate.wait.remote()])
    get(trips["a"].status.remote())
    trips.delete("a") if how == "delete" else get(trips["a"].rewrite.remote(how))
    get(trips["b"].arm.remote(0.3))  # The shard deletes dropped rows sooner than that.
    wait_until(lambda: get(trips["b"].status.remote())[0] == "fired")
    gate.open.remote()
    assert get(read) == ["x", "y", "z"]
    trips.close()


def test_reads_that_an_upgrade_has_paused_go_on(node):
    trips = zray.KeyedActors(AsyncTrip, name="upgraded", shards=1)
    gate, booking = begin_booking(trips["a"])
    upgrade = threading.Thread(target=zray.upgrade, args=(trips, AsyncTrip))
    upgrade.start()
    reads = []
    wait_until(
        lambda: reads.append(trips["a"].status.remote()) or zray.wait(reads[-1:], timeout=0.5)[1]
    )
    gate.open.remote()
    upgrade.join()
    get([booking, *reads])
    trips.close()


def test_what_is_not_supported_is_refused_by_name(node):
    with pytest.raises(OptionError, match="read_only=True on attempt needs KeyedActors"):
        zray.remote(Trip).remote("a")
    with pytest.raises(OptionError, match="read_only=True contradicts batch_size"):
        zray.method(read_only=True, batch_size=4)
    with pytest.raises(OptionError, match=r"read_only .* set it in @zray\.method"):
        Gate.remote().count.options(read_only=True)
    with pytest.raises(UserError, match="only in the methods of KeyedActors"):
        get(zray.remote(lambda: zray.set_progress(1)).remote())


def test_a_class_with_progress_runs_without_zray():
    zray.set_progress(1)
    assert Trip("a").status() == ("new", [], None)
