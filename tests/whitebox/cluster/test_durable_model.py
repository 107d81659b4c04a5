"""Compares durable actors with plain objects, through calls, timers, kills, edits and upgrades.

A seed selects several runs of one script. Each run performs its steps, prints their results, and
then exits or is killed with all its processes. The script and its module change between and during
the runs. No file is damaged, so every step must succeed.
"""

import json
import random
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from tests.cluster.nodes import line_of
from tests.cluster.test_durable_programs import kill_all
from tests.tiers import sweep

pytestmark = pytest.mark.no_retry

RUNS, STEPS = 3, 16
SINGLES, KEYS = ("replay", "state", "shared"), ("a", "b")
DEFINITIONS = """
# Comment {comment}
import collections, dataclasses, enum, rates, zray
PRICES = dict(tea={price})
Step = enum.Enum("Step", {members!r})

@dataclasses.dataclass
class Line:
    count: int

def price(line): return line.count * PRICES["tea"] + rates.TAX

class Till:
    def __init__(self, key=None):
        self.sums, self.rung = [], []
        self.counts = collections.defaultdict(lambda: 0)
        self.rules = [price, self.fee]
    def __zray_start__(self): self.sums = [*self.sums]
    def fee(self, line): return {price} * 1000
    def sell(self, line, step):
        self.sums.append(sum(rule(line) for rule in self.rules))
        self.counts[step] += 1
        return [[*self.sums], self.counts[Step.PAID]]
    def remind(self, me, number, delay_s): me.ring.options(after=delay_s).remote(number, Step.PAID)
    def ring(self, number, step): self.rung.append(number if step is Step.PAID else -1)
    def rings(self): return sorted(self.rung)
"""
DRIVER = """
if "is_running" not in globals():
    import json, pathlib, sys, time
    is_running = zray.init("local", num_cpus=2)
    keyed = zray.KeyedActors(Till, name="keys", shards=1, durable="state")
    tills = {"a": keyed["a"], "b": keyed["b"]}
    for name in ("replay", "state", "shared"):
        tills[name] = zray.remote(Till).options(
            name=name, durable="state", recovery="state" if name == "state" else "replay",
            isolation="shared" if name == "shared" else "process",
        ).remote()
    classes, results = dict.fromkeys(tills, (Line, Step)), []
    for kind, name, *args in json.loads(input()):
        till, (line, step) = tills[name], classes[name]
        if kind == "sell":
            results.append(till.sell.remote(line(*args), step.PAID))
        elif kind == "remind":
            results.append(till.remind.remote(till, *args))
        elif kind == "kill":
            zray.kill(zray.get_actor("keys/0") if name in "ab" else till, no_restart=False)
        elif kind == "wait":
            zray.get(results, timeout=60)
        elif kind == "upgrade":
            pathlib.Path(__file__).write_text(*args)
            exec(compile(*args, __file__, "exec"))
            zray.upgrade(till, Till)
            classes[name] = Line, Step
        elif kind == "rings":
            deadline = time.monotonic() + 20
            while len(zray.get(till.rings.remote())) < args[0] and time.monotonic() < deadline:
                time.sleep(0.05)
            results.append(till.rings.remote())
    print(json.dumps(zray.get(results, timeout=60)), flush=True)
    sys.stdin.read()
"""


class Model:
    """The plain objects, and the current source."""

    def __init__(self, rng):
        self.rng, self.tax = rng, 0
        self.source = {"comment": 0, "price": 1, "members": ["PAID"]}
        self.tills, self.modules = {}, {}
        self.timers = {name: [] for name in SINGLES + KEYS}

    def edit(self, kinds):
        for kind in kinds:
            if kind == "tax":
                self.tax += 100
            elif kind == "members":  # This renumbers the stored member.
                self.source[kind] = [f"M{len(self.source[kind])}", *self.source[kind]]
            else:
                self.source[kind] += 1
        return DEFINITIONS.format(**self.source) + DRIVER

    def load(self, name):
        """Give a plain object the current code."""
        variables = {"__name__": __name__}
        with patch.dict(sys.modules, rates=SimpleNamespace(TAX=self.tax)):
            exec(DEFINITIONS.format(**self.source), variables)
        self.modules[name] = module = SimpleNamespace(**variables)
        till = module.Till()
        if old := self.tills.get(name):
            till.sums = old.sums
            till.counts.update({module.Step[key.name]: each for key, each in old.counts.items()})
        self.tills[name] = till

    def step(self, kind, name):
        """Perform a step. Return its arguments for the script, and its results."""
        module, timers = self.modules[name], self.timers[name]
        if kind == "sell":
            count = self.rng.randrange(1, 9)
            return [count], [self.tills[name].sell(module.Line(count), module.Step.PAID)]
        if kind == "remind":
            timers.append(len(timers))
            return [timers[-1], self.rng.choice([0, 0.05, 0.5, 2])], [None]
        if kind == "upgrade":
            script = self.edit(["price"])
            self.load(name)
            return [script], []
        return ([len(timers)], [[*timers]]) if kind == "rings" else ([], [])

    def plan(self, *, is_last):
        kinds = self.rng.choices(
            ["sell", "remind", "kill", "wait", "upgrade"], [6, 4, 2, 2, 1], k=STEPS
        )
        names = SINGLES + KEYS
        chosen = [
            (kind, self.rng.choice(SINGLES if kind == "upgrade" else names)) for kind in kinds
        ]
        chosen += [(kind, name) for kind in ["sell"] + ["rings"] * is_last for name in names]
        for name in names:
            self.load(name)
        steps, expected = [], []
        for kind, name in chosen:
            args, results = self.step(kind, name)
            steps.append([kind, name, *args])
            expected += results
        return steps, expected


@pytest.mark.parametrize("seed", sweep(range(40), in_ci=1))
def test_durable_actors_agree_with_plain_objects(place, seed):
    rng = random.Random(seed)
    model = Model(rng)
    for run in range(RUNS):
        edits = rng.sample(["comment", "price", "members", "tax"], rng.randrange(5))
        script = place.program(model.edit(edits), "till.py")
        place.program(f"TAX = {model.tax}", "rates.py")
        steps, expected = model.plan(is_last=run == RUNS - 1)
        is_killed = run == 0 or rng.random() < 0.5
        print(run, edits, [step[:2] for step in steps], is_killed)
        pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
        child = subprocess.Popen(
            [sys.executable, script], env=place.env, cwd=place.folder, text=True, **pipes
        )
        place.children.append(child)
        print(json.dumps(steps), file=child.stdin, flush=True)
        assert json.loads(line_of(child)) == expected
        if is_killed:
            kill_all(place, child)
        else:
            _out, err = child.communicate(timeout=60)
            assert child.returncode == 0, err
            place.children.remove(child)
