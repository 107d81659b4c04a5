"""Seeded global generators go on after a crash, for keys and for the actors of a shared worker.

stored_generators.tar.xz has the directories that PROGRAM has left: "shared" with release 0.4, and
"keys" with the first format of a key's generators. Never write them again.
"""

import json
from pathlib import Path

import numpy as np
import pytest

PROGRAM = """
import json, os, sys
import numpy as np, psutil, zray

class Walker:
    def __init__(self, seed):
        np.random.seed(seed)
        self.steps = []

    def step(self):
        self.steps.append(np.random.normal())
        return self.steps

kind, folder = sys.argv[1], os.path.join(sys.argv[2], sys.argv[1])
zray.init("local", num_cpus=1, namespace="walk")
if kind == "keys":
    walkers = zray.KeyedActors(Walker, name="walkers", shards=1, durable=folder)
else:
    cls = zray.remote(isolation="shared", recovery="replay", checkpoint_every=100)(Walker)
    walkers = [cls.options(name=f"w{seed}", durable=folder).remote(seed) for seed in (0, 1)]
for _ in range(3):
    steps = [zray.get(walkers[seed].step.remote()) for seed in (0, 1)]
print(json.dumps(steps), flush=True)
for child in (children := psutil.Process().children(recursive=True)):
    child.suspend()
for child in children:
    child.kill()
os._exit(0)
"""


def walk(place, kind):
    return json.loads(place.drive(PROGRAM, kind, str(place.folder)))


def normals(positions):
    return [np.random.RandomState(seed).normal(size=10)[positions].tolist() for seed in (0, 1)]


@pytest.mark.parametrize("kind", ["keys", "shared"])
def test_each_walker_continues_its_gaussian_numbers(place, kind):
    for count in (3, 6, 9):
        assert walk(place, kind) == normals(range(count))


@pytest.mark.mandatory
@pytest.mark.introspection
@pytest.mark.parametrize(("kind", "drawn"), [("keys", range(6)), ("shared", [0, 2, 4, 5, 6, 7])])
def test_the_stored_fixture_goes_on(place, kind, drawn):
    place.unpack(Path(__file__).with_name("stored_generators.tar.xz"))
    assert walk(place, kind) == normals(drawn)
