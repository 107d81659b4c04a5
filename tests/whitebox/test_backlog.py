"""A backlog slows nothing else: each pile of backlog.py, beside each operation, at two sizes."""

from collections import Counter
from functools import partial

import pytest

from tests.sim import backlog, scenario
from tests.sim.backlog import OPERATIONS, PILES, Setting
from tests.sim.member import SimMember
from tests.sim.work_meter import Work, WorkMeter

pytestmark = pytest.mark.sim

SMALL, LARGE = 50, 500
BESIDE_MAX, THROUGH_MAX = 2, 15
"""The growth of the work of an operation beside a pile, and of one that needs all of it."""
REPEATS, OUTLIERS = 10, 2
"""The most expensive repeats do not count, because amortized work may fall into any of them."""
FREE_BYTES = 16 << 10
"""Fewer bytes count as this many, because a checkpoint repeats up to 64 replies."""
CENSUS = "brokers/state_api/node_status.py: _count_objects"
"""`status` needs the table of objects, which it counts in steps between the node's other work."""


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
            for operation in OPERATIONS:
                runs = [meter.measure(partial(operation, setting)) for _ in range(REPEATS)]
                works[operation.__name__] = without_outliers(runs)
            works["drain"] = meter.measure(partial(restart_and_drain, setting, steps))

    scenario.simulate_script(script, 1, "the name of this test", tiny=False)
    return works


def restart_and_drain(setting, steps):
    backlog.restart(setting)  # Some of the pile may run before the restarted calls wait again.
    setting.open_gate()
    next(steps, None)


def without_outliers(runs):
    for each in runs:
        del each.lines[CENSUS]
    lines = sorted((each.lines for each in runs), key=Counter.total)[:-OUTLIERS]
    return Work(sum(lines, Counter()), sum(sorted(each.written_bytes for each in runs)[:-OUTLIERS]))


def excesses(name, small, large, growth_max):
    """Yield a description of each measure that has grown too much."""
    before, after = small.lines.total(), large.lines.total()
    if after > growth_max * before:
        causes = (large.lines - small.lines).most_common(5)
        where = "".join(f"\n    {count:+} {function}" for function, count in causes)
        yield f"{name}: {before} lines have become {after}{where}"
    if large.written_bytes > growth_max * max(small.written_bytes, FREE_BYTES):
        yield f"{name}: {small.written_bytes} written bytes have become {large.written_bytes}"


@pytest.mark.parametrize(
    ("pile", "kind"),
    [
        pytest.param(pile, kind, id=f"{pile.__name__}-{kind}".replace(" ", "_"))
        for pile, kinds in PILES.items()
        for kind in kinds
    ],
)
def test_ten_times_the_pile_at_most_doubles_the_work_beside_it(monkeypatch, pile, kind):
    monkeypatch.setattr(SimMember, "check_every", 1 << 60)  # The checks scan every pile.
    monkeypatch.setattr(scenario, "TIME_MAX_S", 600.0)
    meter = WorkMeter(monkeypatch)
    small, large = (measure(meter, pile, kind, count) for count in (SMALL, LARGE))
    found = []
    for name in small:
        needs_pile = name in ("growth", "restart", "drain")
        found += excesses(name, small[name], large[name], THROUGH_MAX if needs_pile else BESIDE_MAX)
    assert not found, "\n".join(found)
