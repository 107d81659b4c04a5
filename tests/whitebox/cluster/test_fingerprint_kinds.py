"""Tests that a call keeps its kind of fingerprint while the cluster version rises."""

import pytest

import zray
from tests.cluster.durable_methods import World, create, get
from tests.cluster.test_complete_fingerprints import Job
from zray.protocol import version

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


@pytest.mark.parametrize("kind", ["state", "key"])
def test_a_call_keeps_its_kind_of_fingerprint_after_the_version_has_risen(kind, tmp_path):
    world = World(tmp_path)

    def body(_self, ledger):
        if not world.has("crashed"):
            version.use(7)
        reply = ledger.add.remote([zray.put(Job(1, "a"))]), ledger.add.remote(Job(1, "a"))
        zray.get([*reply])
        version.use(8)
        return zray.step(lambda job: world.ask(job.item), Job(1, "a")), world.crash()

    answer, _ = get(create(kind).run.remote(body, ledger := create("state")))
    assert ([answer], len(get(ledger.read.remote()))) == (world.answers, 2)
