"""Tests that status, the metrics and `why` show actors whose waiting calls do not advance."""

import asyncio
import contextlib
import json
import os
import subprocess
import time
from http.client import HTTPConnection
from operator import itemgetter
from urllib.parse import urlsplit

import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.waiting import wait_until
from zray.util import state

pytestmark = pytest.mark.slow

FAR = {"resources": {"far": 0.01}, "num_cpus": 0}


def get(refs):
    return zray.get(refs, timeout=60)


def command(*words):
    line = [*COMMAND, *words, "--dir", zray.get_runtime_context().gcs_address]
    return subprocess.run(line, capture_output=True, text=True, check=False)


def stalled(stall_s=0.5):
    rows = json.loads(command("status", "--json", "--stall-s", str(stall_s)).stdout)
    return {row["name"]: row for row in rows["stalled_actors"]}


def scrape(address):
    url = urlsplit(address)
    with contextlib.closing(HTTPConnection(url.hostname, url.port)) as connection:
        connection.request("GET", "/metrics", headers={"Authorization": f"Bearer {url.fragment}"})
        return connection.getresponse().read().decode()


def stuck_here(gate):
    while not gate.exists():
        time.sleep(0.01)


class Plain:
    def __init__(self, _key=None):
        pass

    def ping(self):
        pass

    def block(self, gate):
        stuck_here(gate)

    def wait_for(self, refs):
        zray.get(refs)

    def step(self):
        time.sleep(0.02)

    @zray.method(batch_size=2, batch_wait=1e6)
    def pair(self, items):
        return items


class Async(Plain):
    async def block(self, gate):
        stuck_here(gate)

    async def block_in_background(self, gate):
        self.task = asyncio.create_task(self.block(gate))

    async def pause(self, gate):
        await self.stuck_here(gate)

    async def stuck_here(self, gate):
        # A coroutine that polls could resume while its stack is read, which cuts the stack short.
        await asyncio.to_thread(stuck_here, gate)


def named(name, cls=Plain, **options):
    return zray.remote(cls).options(name=name, **options).remote()


def test_each_kind_of_stall_is_reported_with_its_stack_until_it_ends(two_nodes, tmp_path):
    rooms = zray.KeyedActors(Plain, name="rooms", shards=2, **FAR)
    chats = zray.KeyedActors(Async, name="chats", shards=1)
    gate, grouped = tmp_path / "gate", named("group", concurrency_groups={"side": 1})
    cases = {
        "plain": named("plain").block,
        "far": named("far", recovery="replay", **FAR).block,
        "shared": named("shared", isolation="shared").block,
        "threaded": named("threaded", max_concurrency=2).block,
        "group": grouped.block.options(concurrency_group="side"),
        "blocked loop": named("blocked loop", Async).block,
        "full loop": named("full loop", Async, max_concurrency=2).pause,
        "rooms": rooms["lobby"].block,
        "chats": chats["lobby"].pause,
    }
    refs = [method.remote(gate) for method in cases.values() for _ in range(3)]
    background = named("background", Async)
    background.block_in_background.remote(gate)

    def find_all():
        get([grouped.ping.remote(), chats["other"].ping.remote()])  # Other queues advance.
        refs.append(background.ping.remote())
        found = {name.partition("/")[0]: row for name, row in stalled().items()}
        return found.keys() == {*cases, "background"} and found

    found = wait_until(find_all, 60)
    columns = itemgetter("running", "key", "waiting_calls")
    assert columns(found["plain"]) == ("block", "", 2)
    assert columns(found["rooms"]) == ("block", "'lobby'", 2)
    assert found["far"]["node_id"] == two_nodes.nodes[1].node_id
    for name in found:
        assert "in stuck_here" in str(state.why(name)), name
    assert "of key 'lobby'" in str(state.why(rooms))
    done = command("status", "--check", "--stall-s", "0.5")
    assert (done.returncode, "is stalled" in done.stdout) == (4, True)
    assert stalled(600) == stalled(0) == {}
    gate.touch()
    get(refs)
    assert stalled() == {}
    rooms.close()
    chats.close()


def test_idle_advancing_and_batching_actors_are_not_stalled(two_nodes, tmp_path):
    gate, keyed = tmp_path / "gate", zray.KeyedActors(Plain, name="keyed", shards=1)
    idle, batching, following = named("idle"), named("batching"), named("following", Async)
    busy = [named("busy"), named("busy threads", max_concurrency=2), keyed["busy"]]
    late, control = named("late", max_concurrency=2), named("control")
    get([each.ping.remote() for each in (idle, batching, following, late, control, *busy)])
    refs = [following.pause.remote(gate), batching.pair.remote(1)]
    backlog = [each.step.remote() for each in busy for _ in range(5000)]
    refs += [control.block.remote(gate), control.ping.remote()]
    assert [*wait_until(lambda: stalled(3))] == ["control"]
    assert not backlog[-1].done()
    refs += [late.block.remote(gate) for _ in range(3)]
    rows = wait_until(lambda: "late" in (found := stalled()) and found)
    assert rows["late"]["stalled_s"] < rows["control"]["stalled_s"] - 2, "idle time is no stall"
    gate.touch()
    get([*refs, batching.pair.remote(2)])
    for each in (*busy[:2], keyed):
        zray.kill(each)


def test_why_shows_where_a_key_waits_for_a_result(two_nodes, tmp_path):
    keyed, actor = zray.KeyedActors(Plain, name="waiting", shards=1), named("slow")
    ref = keyed[7].wait_for.remote([actor.block.remote(tmp_path / "gate")])
    wait_until(lambda: "in wait_for" in str(state.why(ref)))
    (tmp_path / "gate").touch()
    get(ref)
    assert state.why("waiting").cause["state"] == "IDLE"
    with pytest.raises(zray.errors.UserError, match="no live actor has that name"):
        state.why("waitin")
    keyed.close()


def test_the_metrics_count_stalled_actors_with_the_threshold_of_the_setting(two_nodes, tmp_path):
    pytest.importorskip("prometheus_client")
    actor, directory = named("metered", **FAR), zray.get_runtime_context().gcs_address
    refs = [actor.block.remote(tmp_path / "gate"), actor.ping.remote()]
    line = [*COMMAND, "dashboard", "--dir", directory, "--port", "0"]
    env = os.environ | {"ZRAY_STALL_S": "0.3"}
    with subprocess.Popen(line, env=env, stdout=subprocess.PIPE, text=True) as dashboard:
        try:
            address = dashboard.stdout.readline().strip()
            wait_until(lambda: "zray_actors_stalled 1.0" in scrape(address))
            series = 'zray_actor_stalled_seconds{ActorName="metered",Name="Plain"}'
            assert series in scrape(address)
            (tmp_path / "gate").touch()
            get(refs)
            assert "zray_actors_stalled 0.0" in scrape(address)
        finally:
            dashboard.terminate()
