"""An ended actor leaves nothing behind, and a running one keeps nothing for dead callers."""

import asyncio
import gc
import os

import pytest

import zray
from tests.waiting import wait_until
from zray.client import global_state
from zray.util import state

LARGE = 1 << 20


class Holder:
    def __init__(self, *_refs):
        gc.disable()

    def keep(self, refs):
        self.refs = [*refs, zray.put(bytes(LARGE))]

    def leave(self):
        zray.actor.exit_actor()

    def callers(self):
        actor = zray.get_runtime_context().get_actor_id()
        instance = global_state.runtime().hooks.worker.actors.instances[bytes.fromhex(actor)]
        return len({*instance.slots, *instance.mailbox.last_numbers})


class AsyncHolder(Holder):
    async def pause(self):
        await asyncio.sleep(0)


def large_objects():
    return [row for row in state.list_objects() if (row["size_bytes"] or 0) >= LARGE]


@pytest.mark.parametrize(
    ("recovery", "is_durable", "end"),
    [("replay", False, "drop"), ("state", False, "exit"), ("replay", True, "kill")],
)
def test_an_ended_shared_actor_releases_its_objects(node, tmp_path, recovery, is_durable, end):
    shared = zray.remote(Holder).options(isolation="shared", recovery=recovery)
    neighbour = shared.remote()
    zray.get(neighbour.callers.remote())
    options = {"name": "holder", "durable": tmp_path / "state"} if is_durable else {}
    holder = shared.options(**options).remote([zray.put(bytes(LARGE))])
    zray.get(holder.keep.remote([zray.put(bytes(LARGE))]))
    if end == "kill":
        zray.kill(holder, delete_state=True)
        assert sorted(os.listdir(tmp_path / "state")) == ["zray.id", "zray.manifest"]
    elif end == "exit":
        zray.wait([holder.leave.remote()])
    del holder
    wait_until(lambda: not large_objects())
    wait_until(lambda: not global_state.runtime().session.actors.by_address)


def test_concurrent_actors_forget_dead_callers(node):
    @zray.remote(max_calls=1)
    def visit(actors):
        return zray.get([each.callers.remote() for each in actors])

    threaded = zray.remote(Holder).options(max_concurrency=2).remote()
    actors = [threaded, zray.remote(AsyncHolder).remote()]
    assert zray.get(visit.remote(actors)) == [1, 1]
    wait_until(lambda: zray.get([each.callers.remote() for each in actors]) == [1, 1])
