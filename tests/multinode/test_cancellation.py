"""Cancellation and deadlines of calls whose caller's node has not created the actor."""

import asyncio

import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from tests.waiting import wait_until
from zray.exceptions import DeadlineExceededError, TaskCancelledError
from zray.testing import Cluster


class Log:
    def __init__(self):
        self.seen = []

    def add(self, value):
        self.seen.append(value)

    def take(self):
        seen, self.seen = self.seen, []
        return seen

    def block(self, folder):
        (folder / "begun").touch()
        wait_until((folder / "open").exists, 60)


class AsyncLog(Log):
    async def block(self, folder):
        (folder / "begun").touch()
        try:
            await asyncio.to_thread(wait_until, (folder / "open").exists, 60)
        finally:
            (folder / "ended").touch()


KINDS = {
    "plain": (Log, {}),
    "async": (AsyncLog, {"max_concurrency": 1}),
    "threads": (Log, {"max_concurrency": 2}),
    "journaled": (Log, {"recovery": "replay"}),
    "shared": (Log, {"isolation": "shared"}),
}


@pytest.fixture(scope="module")
def nodes(own_nodes):
    """The first node creates the actors, and the second one runs them."""
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node()
        cluster.add_node(resources={"far": 10})
        cluster.add_node()
        with zray.init(cluster.address, namespace="logs"):
            for name, (cls, options) in KINDS.items():
                actor = zray.remote(num_cpus=0, resources={"far": 1}, **options)(cls)
                zray.get(actor.options(name=name, lifetime="detached").remote().take.remote())
        yield cluster


@pytest.fixture(scope="module", params=["third node", "remote driver"])
def caller(request, nodes):
    where = {"address": nodes.nodes[2].directory}
    if request.param == "remote driver":
        where = {"address": f"zray://{nodes.nodes[0].address}", "keys": nodes.keys}
    with zray.init(**where, namespace="logs", errors_to_driver=False):
        yield


@pytest.mark.parametrize("kind", KINDS)
def test_a_queued_call_that_is_cancelled_or_has_expired_never_runs(caller, kind, tmp_path):
    log = zray.get_actor(kind)
    blockers = [log.block.remote(tmp_path) for _ in range(2)]
    wait_until((tmp_path / "begun").exists)
    try:
        with pytest.raises(DeadlineExceededError):
            zray.get(log.add.options(timeout=0.05).remote("expired"))
        cancelled = log.add.remote("cancelled")
        zray.cancel(cancelled)
        with pytest.raises(TaskCancelledError):
            zray.get(cancelled, timeout=10)
    finally:
        (tmp_path / "open").touch()
    zray.get([*blockers, log.add.remote("last")])
    assert zray.get(log.take.remote()) == ["last"]


def test_a_running_async_call_is_interrupted(caller, tmp_path):
    ref = zray.get_actor("async").block.remote(tmp_path)
    wait_until((tmp_path / "begun").exists)
    zray.cancel(ref)
    wait_until((tmp_path / "ended").exists)
    (tmp_path / "open").touch()
