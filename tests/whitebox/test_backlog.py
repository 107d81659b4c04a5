"""A backlog slows nothing else: each pile of tests/sim/backlog.py, beside each operation."""

from collections import Counter
from functools import partial

import pytest

import zray
from tests.knobs import shrunk
from tests.sim import backlog, scenario
from tests.sim.backlog import KEY_OPERATIONS, OPERATIONS, PILES, Setting
from tests.sim.conftest import small_heap  # noqa: F401
from tests.sim.member import SimMember
from tests.sim.work_meter import Work, WorkMeter
from zray.actors.keyed.database import ITEM
from zray.actors.keyed.deletions import Deletions
from zray.actors.telemetry import stalls

pytestmark = [pytest.mark.sim, pytest.mark.no_retry]

SMALL, LARGE = 150, 1500
BESIDE_MAX, THROUGH_MAX = 2, 15
"""The growth of the work of an operation beside a pile, and of one that needs all of it."""
REPEATS, OUTLIERS = 9, 3
"""A function's most expensive repeats do not count, because amortized work may fall into any."""
BESIDE_BYTES_MIN, THROUGH_BYTES_MIN = 16 << 10, 512 << 10
"""Fewer bytes count as this many. A checkpoint repeats up to 64 replies, and a smaller journal has
not yet paid the amortized cost of its rewrites."""
CENSUS = "brokers/state_api/node_status.py: _count_objects"
"""`status` needs the table of objects, which it counts in steps between the node's other work."""
MANDATORY = {
    (backlog.queued_calls, "state"),
    (backlog.expired_calls, "key"),
    (backlog.unanswered_calls_in_states, "key"),
    (backlog.due_timers, "key"),
    (backlog.future_timers, "state"),
    (backlog.subscriptions, "key"),
    (backlog.request_ids, "key"),
    (backlog.stored_items, "key"),
}
LONG_KINDS = ("async actor", "replay", "remote key")


def measure(meter, pile, kind, count):
    """Return the work of each operation beside a pile, and of the pile's growth and drain."""
    works = {}

    def script(cluster):
        cluster.world.slow = 0.0  # No message is late, so that each repeat takes the same path.
        head = cluster.start(4, {"near": 1})
        for _ in range(2 * ("remote" in kind)):
            cluster.start(1, {"far": 1})
        with cluster.driver(head):
            setting = Setting(cluster, kind)
            steps = pile(setting, count)
            works["growth"] = meter.measure(lambda: (next(steps), cluster.sleep(1.0)))
            for operation in OPERATIONS + KEY_OPERATIONS * setting.has_keys:
                runs = [meter.measure(partial(operation, setting)) for _ in range(REPEATS)]
                works[operation.__name__] = without_outliers(runs)
            works["drain"] = meter.measure(partial(restart_and_drain, setting, steps))

    scenario.simulate_script(script, 1, "scripts/test and the name of this test", tiny=False)
    return works


def restart_and_drain(setting, steps):
    backlog.restart(setting)  # Some of the pile may run before the restarted calls wait again.
    setting.open_gate()
    next(steps, None)


def without_outliers(runs):
    def trimmed(values):
        return sum(sorted(values)[:-OUTLIERS])

    functions = {function for each in runs for function in each.lines} - {CENSUS}
    lines = {function: trimmed(each.lines[function] for each in runs) for function in functions}
    return Work(Counter(lines), trimmed(each.written_bytes for each in runs))


def excesses(name, small, large):
    """Yield a description of each measure that has grown too much."""
    needs_pile = name in ("growth", "drain")
    growth_max = THROUGH_MAX if needs_pile else BESIDE_MAX
    before, after = small.lines.total(), large.lines.total()
    causes = (large.lines - small.lines).most_common(5)
    # A scan of these piles may cost less than the operation, but that of a larger one would not.
    has_scan = any(count >= (LARGE - SMALL) * (REPEATS - OUTLIERS) for _function, count in causes)
    if after > growth_max * before or (has_scan and not needs_pile):
        where = "".join(f"\n    {count:+} {function}" for function, count in causes)
        yield f"{name}: {before} lines have become {after}{where}"
    bytes_min = THROUGH_BYTES_MIN if needs_pile else BESIDE_BYTES_MIN
    if large.written_bytes > growth_max * max(small.written_bytes, bytes_min):
        yield f"{name}: {small.written_bytes} written bytes have become {large.written_bytes}"


def cell(pile, kind):
    marks = [pytest.mark.mandatory] * ((pile, kind) in MANDATORY)
    marks += [pytest.mark.long] * (kind in LONG_KINDS)
    return pytest.param(pile, kind, id=f"{pile.__name__}-{kind}".replace(" ", "_"), marks=marks)


@pytest.mark.parametrize(
    ("pile", "kind"), [cell(pile, kind) for pile, kinds in PILES.items() for kind in kinds]
)
def test_ten_times_the_pile_at_most_doubles_the_work_beside_it(monkeypatch, pile, kind):
    monkeypatch.setattr(SimMember, "check_every", 1 << 60)  # The checks scan every pile.
    # The search for stalls visits all waiting calls, at an interval that grows with their number.
    monkeypatch.setattr(stalls, "_OLD_S", 1e9)
    meter = WorkMeter(monkeypatch)
    small, large = (measure(meter, pile, kind, count) for count in (SMALL, LARGE))
    found = [text for name in small for text in excesses(name, small[name], large[name])]
    assert not found, "\n".join(found)


@pytest.mark.mandatory
def test_a_collection_of_any_size_is_dropped_at_once_and_deleted_in_slices(monkeypatch):
    meter, drops, slices = WorkMeter(monkeypatch), [], []
    sweep = Deletions._sweep

    def counted_sweep(deletions):
        before = len([*deletions._store.scan(ITEM)])
        sweep(deletions)
        slices.append(before - len([*deletions._store.scan(ITEM)]))

    def script(cluster):
        cluster.world.slow = 0.0
        with cluster.driver(cluster.start(4, {"near": 1})):
            setting = Setting(cluster, "key")
            for count in (SMALL, LARGE):
                zray.get(setting.chat.run.remote(backlog.fill, count))
                cluster.sleep(1.0)
                drop = partial(setting.chat.run.remote, backlog.fill, 0)
                drops.append(meter.measure(lambda drop=drop: zray.get(drop())).lines.total())
                backlog.await_rows(setting, ITEM, 0)
            setting.open_gate()

    monkeypatch.setattr(Deletions, "_sweep", counted_sweep)
    with shrunk({"actors.keyed.deletions._SLICE_ROWS": 500}):
        scenario.simulate_script(script, 1, "scripts/test and the name of this test", tiny=False)
    assert drops[1] < BESIDE_MAX * drops[0]
    assert max(slices) == 500


@pytest.mark.parametrize("items", [1, 100])
def test_the_deletions_keep_pace_with_small_writes(monkeypatch, items):
    def script(cluster):
        with cluster.driver(cluster.start(4, {"near": 1})):
            setting = Setting(cluster, "key")
            zray.get([setting.chat.run.remote(backlog.fill, items) for _ in range(3000 // items)])
            assert zray.get(setting.chat.run.remote(backlog.count_rows, ITEM)) < 1500
            setting.open_gate()

    monkeypatch.setattr(Deletions, "_sweep", lambda _deletions: None)  # It is too slow under load.
    with shrunk({"actors.keyed.deletions._SLICE_ROWS": 500}):
        scenario.simulate_script(script, 1, "scripts/test and the name of this test", tiny=False)
