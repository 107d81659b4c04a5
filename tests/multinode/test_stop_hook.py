"""A drain, a node's stop and a program's exit run __zray_stop__, and save what that hook leaves."""

import asyncio
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

import zray
from tests import last_release
from tests.cluster.test_stop_hook import ROWS, SINGLES, Export, Joining, Stopping, get, pairs
from tests.waiting import wait_until

pytestmark = pytest.mark.slow
OPTIONS = {"num_cpus": 0, "max_restarts": -1, "resources": {"slot": 0.01}}


def create(cls, kind, name):
    if kind == "key":
        return zray.KeyedActors(cls, name=name, shards=1, survives="node", **OPTIONS)["a"]
    journal = {} if kind == "plain" else {"recovery": kind, "survives": "node"}
    return zray.remote(cls).options(**OPTIONS, **journal).remote()


def is_running(pid):
    return psutil.pid_exists(pid) and psutil.Process(pid).status() != psutil.STATUS_ZOMBIE


@pytest.mark.parametrize("way", ["drain", "sigterm", "stop"])
def test_a_planned_stop_loses_no_accepted_item(cluster, tmp_path, way):
    class Source(Stopping):
        async def use(self, sink):
            self.sink = sink

        async def __zray_stop__(self):
            await super().__zray_stop__()
            rows, self.written = self.written, []
            if rows:
                await self.sink.add.remote(rows)

    class Plain(Stopping):
        async def __zray_stop__(self):
            await super().__zray_stop__()
            if self.written:
                (tmp_path / "plain").write_text(repr(self.written))

    cluster.add_node(num_cpus=1)
    leaving = cluster.add_node(num_cpus=1, resources={"slot": 1})
    zray.init(cluster.address)
    kinds = [(Stopping, "state"), (Stopping, "key"), (Joining, "replay"), (Joining, "key")]
    actors = [create(cls, kind, f"a{at}") for at, (cls, kind) in enumerate(kinds)]
    sources = [create(Source, kind, "source") for kind in ("state", "key")]
    sinks = [create(Stopping, kind, "sink") for kind in ("key", "state")]
    get([source.use.remote(sink) for source, sink in zip(sources, sinks, strict=True)])
    get([each.read.remote() for each in sinks])
    plain, exports = create(Plain, "plain", ""), [create(Export, k, "e") for k in ("state", "key")]
    get([each.add.remote(ROWS) for each in (*actors, *sources, plain)])
    get([each.start.remote(tmp_path / "never") for each in exports])
    cluster.add_node(num_cpus=1, resources={"slot": 1})
    cli = Path(sys.executable).with_name("zray-node")
    command = {
        "drain": [cli, "drain", "self", "--timeout", "60", "--dir", leaving.directory],
        "stop": [cli, "stop", "--dir", leaving.directory],
        "sigterm": ["sh", "-c", f"kill {leaving.pid}"],
    }
    subprocess.run(command[way], stdin=subprocess.DEVNULL, check=True, timeout=90)
    wait_until(lambda: not is_running(leaving.pid), timeout_s=90)
    assert get([each.read.remote() for each in actors]) == [ROWS] * len(actors)
    assert get([each.read.remote() for each in exports]) == ["cancelled"] * 2
    assert (tmp_path / "plain").read_text() == repr(ROWS)
    get([each.open.remote() for each in sinks])
    assert get([each.read.remote() for each in sinks]) == [ROWS] * 2


def durable(cls, kind, folder, name="a"):
    if kind == "key":
        return zray.KeyedActors(cls, name=name, shards=1, durable=folder)["a"]
    return zray.remote(cls).options(**SINGLES[kind], name=name, durable=folder).remote()


@pytest.mark.parametrize(("cls", "kind"), pairs(Stopping, Joining, ["state", "replay", "key"]))
def test_a_clean_exit_runs_the_hook_before_the_last_save(own_nodes, tmp_path, cls, kind):
    for count in range(3):
        with zray.init("local", num_cpus=1):
            actor = durable(cls, kind, tmp_path)
            assert get(actor.read.remote()) == ROWS * count
            get(actor.add.remote(ROWS))


@pytest.mark.parametrize("kind", ["state", "key"])
@pytest.mark.parametrize("is_passed_on", [False, True])
def test_a_clean_exit_runs_the_hook_of_an_actor_that_a_worker_has_created(
    own_nodes, tmp_path, kind, is_passed_on
):
    @zray.remote
    class Supervisor:
        def add(self):
            self.child = durable(Stopping, kind, tmp_path)
            rows = get(self.child.read.remote())
            get(self.child.add.remote(ROWS))
            return rows, self.child if is_passed_on else None

    for count in range(3):
        with zray.init("local", num_cpus=1):
            supervisor = Supervisor.remote()
            rows, child = get(supervisor.add.remote())
            assert rows == ROWS * count
            assert child is None or get(child.read.remote()) == rows


def test_an_actor_of_a_worker_keeps_its_limit_and_a_dead_one_delays_no_exit(own_nodes, capfd):
    @zray.remote
    def spawn():
        return zray.remote(Stopping).options(recovery="state", max_pending_calls=1).remote()

    with zray.init("local", num_cpus=1):
        dead, live = get([spawn.remote(), spawn.remote()])
        zray.kill(dead)
        with pytest.raises(zray.errors.PendingCallsLimitError):
            _refs = [live.read.remote() for _ in range(1000)]
    assert "zray:" not in capfd.readouterr().err


def test_the_close_of_keys_runs_the_hook(own_nodes, tmp_path):
    with zray.init("local", num_cpus=1):
        for count in range(2):
            keys = zray.KeyedActors(Stopping, name="a", shards=1, durable=tmp_path)
            assert get(keys["a"].read.remote()) == ROWS * count
            get(keys["a"].add.remote(ROWS))
            keys.close()


@pytest.mark.parametrize("kind", ["state", "key"])
def test_a_hook_may_pass_its_rows_to_an_actor_that_has_stopped(own_nodes, tmp_path, kind):
    class Source:
        def __init__(self, _key=None):
            self.sink = None

        async def use(self, sink):
            self.sink = sink

        async def __zray_stop__(self):
            while not (tmp_path / "stopped").exists():
                await asyncio.sleep(0.001)
            await self.sink.add.remote(ROWS)

    class Sink(Stopping):
        async def __zray_stop__(self):
            await super().__zray_stop__()
            (tmp_path / "stopped").touch()

    with zray.init("local", num_cpus=1):
        source, sink = durable(Source, kind, tmp_path, "s"), durable(Sink, kind, tmp_path)
        get([source.use.remote(sink), sink.read.remote()])
    with zray.init("local", num_cpus=1):
        assert get(durable(Sink, kind, tmp_path).read.remote()) == ROWS


@pytest.mark.parametrize("kind", ["state", "key"])
def test_a_clean_exit_reports_the_tasks_that_it_ends(own_nodes, capfd, tmp_path, kind):
    with zray.init("local", num_cpus=1):
        actor = durable(Export, kind, tmp_path)
        get(actor.start.remote(tmp_path / "never"))
    assert "stops with its asyncio task Export.run" in capfd.readouterr().err
    with zray.init("local", num_cpus=1):
        assert get(durable(Export, kind, tmp_path).read.remote()) == "cancelled"


STORED = """
import asyncio, sys, zray

class Mailer:
    def __init__(self, _key=None):
        self.sent = []

    def __zray_start__(self):
        self.letters = asyncio.Queue()
        self.task = asyncio.create_task(self.work())

    async def work(self):
        while True:
            self.sent.append(await self.letters.get())
            self.letters.task_done()

    async def send(self, letter):
        self.letters.put_nowait(letter)
        await self.letters.join()
        return len(self.sent)

zray.init(sys.argv[1], namespace="mail")
if sys.argv[2] == "create":
    options = {"lifetime": "detached", "durable": True}
    zray.remote(recovery="state")(Mailer).options(name="one", **options).remote()
    zray.KeyedActors(Mailer, name="keys", shards=1, **options)
for actor in (zray.get_actor("one"), zray.get_actor("keys")["a"]):
    print(zray.get(actor.send.remote("letter"), timeout=60))
"""


def test_classes_that_the_last_release_has_stored_need_no_declaration(place, tmp_path):
    old, new = last_release.install(tmp_path / "old"), Path(sys.executable).parent
    env = {name: value for name, value in place.env.items() if name != "PYTHONPATH"}
    node = str(place.folder / "node")

    def run(program, *arguments):
        options = {"env": env, "cwd": place.folder, "timeout": 90, "text": True}
        return subprocess.check_output([program, *arguments], **options).split()

    for count, programs in enumerate((old, new, new), 1):
        run(programs / "zray-node", "start", "--num-cpus", "1", "--dir", node)
        try:
            if count == 2:
                run(programs / "zray-node", "cluster-version", "--raise", "--dir", node)
            step = "create" if count == 1 else "use"
            assert run(programs / "python", "-c", STORED, node, step) == [str(count)] * 2
        finally:
            run(programs / "zray-node", "stop", "--dir", node)


def test_a_drain_lets_the_one_way_tasks_of_a_moving_actor_finish(cluster, tmp_path):
    @zray.remote(num_cpus=1)
    def send(name):
        time.sleep(0.5)
        (tmp_path / f"{name}.mail").touch()

    class Mailer:
        def submit(self):
            for name in range(12):
                send.remote(name)

    cluster.add_node(num_cpus=1)
    leaving = cluster.add_node(num_cpus=1, resources={"slot": 1})
    zray.init(cluster.address)
    mailer = create(Mailer, "plain", "")
    get(mailer.__ray_ready__.remote())
    cluster.add_node(num_cpus=0, resources={"slot": 1})
    get(mailer.submit.remote())
    cli = Path(sys.executable).with_name("zray-node")
    command = [cli, "drain", "self", "--timeout", "60", "--dir", leaving.directory]
    subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=90)
    wait_until(lambda: len([*tmp_path.glob("*.mail")]) == 12)
