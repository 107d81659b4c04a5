"""A drain and a stop let the running calls of every kind of actor finish."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

import zray
from tests import last_release
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

KINDS = {
    "plain": {},
    "threaded": {"max_concurrency": 2},
    "async": {"max_concurrency": 2},
    "shared": {"isolation": "shared"},
    "replay": {"recovery": "replay", "survives": "node"},
    "state": {"recovery": "state", "survives": "node"},
    "key": {},
    "async key": {},
    "group": {},
}


def create(kind, folder):
    def note(step):
        with open(folder / kind, "a") as file:
            print(step, file=file)

    relay = zray.remote(num_cpus=0)(lambda other: zray.get(other.ping.remote()))

    class Sync:
        def __init__(self, _key=None):
            pass

        def ping(self):
            return zray.get_runtime_context().get_node_id()

        def work(self, step, other):
            note(step)
            while not (folder / "go").exists():
                time.sleep(0.02)
            zray.get([other.ping.remote(), relay.remote(other)])
            return self.ping()

    class Async(Sync):
        async def work(self, step, other):
            note(step)
            while not (folder / "go").exists():
                await asyncio.sleep(0.02)
            await other.ping.remote()
            await relay.remote(other)
            return self.ping()

    cls = Async if "async" in kind else Sync
    options = {"num_cpus": 0, "max_restarts": 1, "resources": {"slot": 0.01}}
    if "key" in kind:
        keys = zray.KeyedActors(cls, name=kind, shards=1, survives="node", **options)
        return keys[0], keys[1]
    if kind == "shared":
        del options["resources"]
    if kind == "group":
        return zray.ActorGroup(zray.remote(**options)(cls), size=1), None
    return zray.remote(**options, **KINDS.get(kind, {}))(cls).remote(), None


def is_held_or_gone(actor, node_id):
    ready, _held = zray.wait([actor.ping.remote()], timeout=1)
    return zray.get(ready) != [node_id]


@pytest.mark.parametrize("way", ["drain", "sigterm", "stop"])
def test_running_calls_finish_and_queued_calls_run_once_elsewhere(cluster, tmp_path, way):
    cluster.add_node(num_cpus=1)
    leaving = cluster.add_node(num_cpus=1, resources={"slot": 1})
    zray.init(cluster.address)
    actors = {kind: create(kind, tmp_path) for kind in KINDS if kind != "shared"}
    helper, _none = create("helper", tmp_path)
    zray.get(helper.ping.remote(), timeout=60)
    running = {kind: KINDS[kind].get("max_concurrency", 1) for kind in actors}
    refs = {
        kind: [actor.work.remote(step, other or helper) for step in range(running[kind] + 1)]
        for kind, (actor, other) in actors.items()
    }

    def steps(kind):
        path = tmp_path / kind
        return sorted(map(int, path.read_text().split())) if path.exists() else []

    wait_until(lambda: all(len(steps(kind)) == running[kind] for kind in actors), timeout_s=60)
    staying = cluster.add_node(num_cpus=1, resources={"slot": 1})
    cli = Path(sys.executable).with_name("zray-node")
    command = {
        "drain": [cli, "drain", "self", "--timeout", "60", "--dir", leaving.directory],
        "stop": [cli, "stop", "--dir", leaving.directory],
        "sigterm": ["sh", "-c", f"kill {leaving.pid}"],
    }
    with subprocess.Popen(command[way], stdin=subprocess.DEVNULL):
        wait_until(lambda: is_held_or_gone(helper, leaving.node_id))
        (tmp_path / "go").touch()
    for kind, each in refs.items():
        assert zray.get(each, timeout=60) == [leaving.node_id] * running[kind] + [staying.node_id]
        assert steps(kind) == [*range(len(each))], kind


def test_sigterm_lets_the_calls_of_a_shared_worker_on_the_only_node_finish(cluster, tmp_path):
    node = cluster.add_node(num_cpus=1)
    zray.init(cluster.address)
    (actor, _), (other, _), (probe, _) = (create("shared", tmp_path) for _ in range(3))
    zray.get([other.ping.remote(), probe.ping.remote()], timeout=60)
    ref = actor.work.remote(0, other)
    wait_until((tmp_path / "shared").exists)
    os.kill(node.pid, signal.SIGTERM)
    wait_until(lambda: is_held_or_gone(probe, node.node_id))
    (tmp_path / "go").touch()
    assert zray.get(ref, timeout=60) == node.node_id


@pytest.mark.parametrize("options", [{}, {"after": 0.1}], ids=str)
def test_a_stop_names_the_call_that_it_waits_for_and_lets_it_call_its_actor(
    cluster, tmp_path, options
):
    class Consumer:
        async def consume(self):
            (tmp_path / "runs").touch()
            while not (tmp_path / "go").exists():
                await asyncio.sleep(0.02)
            return await zray.get_runtime_context().current_actor.one.options(**options).remote()

        def one(self):
            return 1

    cluster.add_node(num_cpus=1)
    leaving = cluster.add_node(num_cpus=1, resources={"slot": 1})
    zray.init(cluster.address)
    consumer = zray.remote(Consumer).options(name="orders", resources={"slot": 1}).remote()
    ref = consumer.consume.remote()
    wait_until((tmp_path / "runs").exists, timeout_s=60)
    cli = Path(sys.executable).with_name("zray-node")
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    command = [cli, "stop", "--json", "--dir", leaving.directory]
    with subprocess.Popen(command, text=True, **pipes) as stop:
        assert any(re.match(r"zray-node: waiting up to \d s", line) for line in stop.stderr)
        assert "Consumer.consume in actor 'orders'" in stop.stderr.readline()
        (tmp_path / "go").touch()
        assert json.load(stop.stdout)["stopped"]
    assert stop.returncode == 0
    assert zray.get(ref, timeout=60) == 1


MIXED_PROGRAM = """
import json, subprocess, sys, time, zray
from zray.util import state

class Counter:
    def __init__(self, key):
        self.count = 0

    def __zray_start__(self):
        zray.get_runtime_context().current_actor.add.options(every=1).remote(0)

    def add(self, amount):
        self.count += amount
        return self.count

def wait_for_nodes(count):
    while True:
        calls.append(zray.get([keys[key].add.remote(1) for key in range(8)]))
        assert set(calls[-1]) == {len(calls)}
        rows = state.list_actors(detail=True)
        assert [row["restarts_left"] for row in rows] == [1, 1]
        if len({row["node_id"] for row in rows if row["state"] == "ALIVE"}) == count:
            return
        time.sleep(0.1)

directory, start, drain = json.loads(sys.argv[1])
zray.init(directory)
options = {"survives": "node", "max_restarts": 1, "num_cpus": 0, "resources": {"slot": 1}}
keys, calls = zray.KeyedActors(Counter, name="c", shards=2, **options), []
wait_for_nodes(1)
subprocess.run(start, check=True)
wait_for_nodes(2)
subprocess.run(drain, check=True)
wait_for_nodes(1)
"""


@pytest.mark.parametrize(("staying", "leaving"), [("old", "new"), ("new", "old")])
def test_shards_move_between_this_release_and_the_last(place, tmp_path, staying, leaving):
    programs = {"old": last_release.install(tmp_path / "old"), "new": Path(sys.executable).parent}
    env = {name: value for name, value in place.env.items() if name != "PYTHONPATH"}

    def run(command):
        options = {"env": env, "cwd": place.folder, "timeout": 90, "stdout": subprocess.PIPE}
        return subprocess.run(command, check=True, **options).stdout

    def command(release, name, *arguments):
        return [str(programs[release] / "zray-node"), *arguments, "--dir", str(place.folder / name)]

    start = ("start", "--num-cpus", "1", "--object-store-memory", "100MiB", "--json")
    try:
        head = json.loads(run(command("old", "head", *start, "--head", "--port", "0")))
        join = (*start, "--join", head["address"])
        slots = ("--resources", '{"slot": 2}')
        run(command(staying, "owner", *join))
        run(command(leaving, "leaving", *join, *slots))
        grow = command(staying, "staying", *join, *slots)
        steps = [str(place.folder / "owner"), grow, command(leaving, "leaving", "drain", "self")]
        run([programs[staying] / "python", "-c", MIXED_PROGRAM, json.dumps(steps)])
    finally:
        for name in ("staying", "leaving", "owner", "head"):
            run(command("new", name, "stop", "--force"))


def test_a_drain_names_an_endless_call(cluster, tmp_path):
    cluster.add_node(num_cpus=1)
    leaving = cluster.add_node(num_cpus=1, resources={"slot": 1})
    zray.init(cluster.address)
    actor, _none = create("plain", tmp_path)
    actor.work.remote(0, None)
    wait_until((tmp_path / "plain").exists)
    cli = Path(sys.executable).with_name("zray-node")
    command = [cli, "drain", "self", "--dir", leaving.directory, "--timeout"]
    with subprocess.Popen([*command, "40"], stdout=subprocess.PIPE, text=True) as first:
        assert any("Sync.work() of actor" in line for line in first.stdout)
        subprocess.run([*command, "3"], check=True, timeout=20)
        first.communicate()
