"""The collector deletes the code that nothing names on a busy cluster, and no other code."""

import gc
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import numpy
import pytest

import zray
from tests.knobs import shrunk
from tests.waiting import wait_until
from zray.client import global_state
from zray.errors import ClusterError
from zray.launch.admin_client import AdminClient
from zray.serialization import stored_code
from zray.util import state

PROMPTLY = {
    "brokers.code.schedule.POLL_S": 0.1,
    "brokers.code.schedule._PAUSE_S_MAX": 0.3,
    "brokers.code.schedule._WORTH_BYTES": 1,
    "brokers.handlers.code_collector._TRANSIT_S": 0.2,
}

PRELUDE = """
import hashlib, os, sys, numpy, zray
from zray.client import global_state

def value(name, size=0):
    '''Return an instance of a class that nothing else uses.'''
    instance = type(name, (), {"__module__": "__main__", "describe": lambda self: name})()
    instance.array = numpy.ones(size) if size else None
    return instance

zray.init(address=sys.argv[1], namespace="shared")
"""

SENTINEL = """
data = os.urandom(20)
sentinel = hashlib.blake2b(data, digest_size=16).digest()
global_state.runtime().functions.put(sentinel, data)
zray.get(zray.remote(os.getpid).remote())
print(sentinel.hex())
"""

VISITOR = """
@zray.remote(num_cpus=0)
class Maker:
    def make(self):
        return value("unread")

keeper = zray.get_actor("keeper")
zray.get(keeper.keep.remote([zray.put(value("small")), zray.put(value("large", 10**6))]))
zray.get(keeper.call.remote(Maker.remote()))
for name in ("serial", "threaded", "async", "journaled"):
    zray.get_actor(name).take.remote(value(name))
"""

DEPLOY = """
import sys, zray

@zray.remote(num_cpus=0, lifetime="detached", max_restarts=1, max_task_retries=1)
class Service:
    def read(self):
        return open("data.txt").read()

zray.init(address=sys.argv[1], namespace="shared")
service = Service.options(name="service", runtime_env={"working_dir": sys.argv[2]}).remote()
zray.get(service.read.remote())
"""


@pytest.fixture
def promptly():
    with shrunk(PROMPTLY):
        yield


@pytest.fixture(params=["standalone", "cluster"])
def directories(request, promptly, cluster):
    """The directories of this process's node, and of the node for other programs."""
    if request.param == "standalone":
        with zray.init("local", num_cpus=2, namespace="shared"):
            yield (global_state.runtime().connection.directory,) * 2
    else:
        first, second = cluster.add_node(), cluster.add_node()
        with zray.init(address=second.directory, namespace="shared"):
            yield second.directory, first.directory


def run(program, *arguments):
    command = [sys.executable, "-c", program, *map(str, arguments)]
    return subprocess.run(command, check=True, timeout=60, stdout=subprocess.PIPE, text=True).stdout


def is_stored(code_id):
    try:
        return bool(global_state.runtime().functions.fetch(code_id, is_optional=True))
    except ClusterError:
        return False


def await_collection(directory):
    """Wait for a cycle that begins after this call."""
    sentinel = bytes.fromhex(run(PRELUDE + SENTINEL, directory))
    wait_until(lambda: not is_stored(sentinel), 60, what="the collection of an ended job's code")


class Keeper:
    def __init__(self):
        self.refs = []

    def keep(self, refs):
        self.refs += refs

    def call(self, maker):
        self.refs.append(maker.make.remote())
        zray.wait(self.refs[-1:])

    def describe(self):
        return [zray.get(each).describe() for each in self.refs]


class Busy:
    taken = None

    def block(self, path):
        while not Path(path).exists():
            time.sleep(0.05)

    def take(self, value):
        self.taken = value.describe()

    def describe(self):
        return self.taken


class AsyncBusy(Busy):
    async def unused(self):
        pass


def test_values_keep_the_classes_of_an_ended_job_wherever_they_wait(directories, tmp_path):
    options = {"num_cpus": 0, "lifetime": "detached"}
    keeper = zray.remote(Keeper).options(name="keeper", **options).remote()
    kinds = {
        "serial": zray.remote(Busy),
        "threaded": zray.remote(max_concurrency=2)(Busy),
        "async": zray.remote(max_concurrency=1)(AsyncBusy),
        "journaled": zray.remote(recovery="state")(Busy),
    }
    actors = {name: cls.options(name=name, **options).remote() for name, cls in kinds.items()}
    zray.get([each.describe.remote() for each in actors.values()])
    blocked = [each.block.remote(tmp_path / "go") for each in [*actors.values()] * 2]
    sentinel = bytes.fromhex(run(PRELUDE + VISITOR + SENTINEL, directories[1]))
    wait_until(lambda: not is_stored(sentinel), 60, what="the collection of the job's other code")

    (tmp_path / "go").touch()
    zray.get(blocked, timeout=30)
    assert zray.get(keeper.describe.remote(), timeout=30) == ["small", "large", "unread"]
    wait_until(lambda: zray.get([each.describe.remote() for each in actors.values()]) == [*actors])


SPILLER = """
for number in range(12):
    zray.get(zray.get_actor("keeper").keep.remote([zray.put(value(f"c{number}", 10**6))]))
"""


def test_spilled_values_keep_their_classes(promptly, own_nodes, no_leaks):
    with zray.init("local", num_cpus=1, namespace="shared", object_store_memory=40 << 20):
        keeper = zray.remote(num_cpus=0)(Keeper).options(name="keeper").remote()
        directory = global_state.runtime().connection.directory
        run(PRELUDE + SPILLER, directory)
        others = []

        def has_spilled():
            others.append(zray.put(numpy.ones(10**6)))
            return "ON_DISK" in [row["state"] for row in state.list_objects()]

        wait_until(has_spilled, 30)
        await_collection(directory)
        assert zray.get(keeper.describe.remote(), timeout=30) == [f"c{n}" for n in range(12)]


def test_an_actor_keeps_its_class_and_files_and_they_go_with_it(directories, tmp_path):
    (tmp_path / "data.txt").write_text("kept")
    run(DEPLOY, directories[1], tmp_path)
    service = zray.get_actor("service")
    await_collection(directories[1])
    (row,) = state.list_actors(filters=[("name", "=", "service")], detail=True)
    os.kill(row["pid"], signal.SIGKILL)
    wait_until(lambda: state.get_actor(row["actor_id"])["pid"] not in (None, 0, row["pid"]), 30)
    assert zray.get(service.read.remote(), timeout=30) == "kept"
    class_id = zray.get(service.__ray_call__.remote(own_class_id))
    assert is_stored(class_id)
    zray.kill(service)
    wait_until(lambda: not is_stored(class_id), 60)


UPGRADE = """
import sys, zray

class Service:
    def read(self):
        import tariff
        return tariff.FEE

zray.init(address=sys.argv[1], namespace="shared")
if sys.argv[2] == "create":
    options = {"recovery": "state", "survives": "node", "max_restarts": -1}
    cls = zray.remote(name="service", lifetime="detached", resources={"a": 1}, **options)(Service)
    zray.get(cls.remote().read.remote())
else:
    zray.upgrade(zray.get_actor("service"), Service)
"""


def test_an_actor_keeps_the_modules_of_an_upgrade_whose_program_has_ended(
    promptly, cluster, tmp_path
):
    head, first = cluster.add_node(), cluster.add_node(resources={"a": 1})
    (script := tmp_path / "deploy.py").write_text(UPGRADE)
    for action, fee in (("create", 1), ("upgrade", 22)):
        (tmp_path / "tariff.py").write_text(f"FEE = {fee}")
        subprocess.run([sys.executable, script, head.directory, action], check=True, timeout=60)
    (tmp_path / "tariff.py").unlink()
    with zray.init(address=head.directory, namespace="shared"):
        cluster.remove_node(first)  # A running worker would name the modules too.
        await_collection(head.directory)
        cluster.add_node(resources={"a": 1})
        assert zray.get(zray.get_actor("service").read.remote(), timeout=30) == 22


CAPTURE = """
import os, sys, zray

def mark():
    os.environ["MARK"] = " by the hook"

@zray.remote(runtime_env={"working_dir": sys.argv[2], "worker_process_setup_hook": mark})
def read():
    return open("data.txt").read() + os.environ["MARK"]

@zray.remote(num_cpus=0, name="service", lifetime="detached")
class Service:
    def read(self):
        return zray.get(read.remote())

    def ready(self):
        pass

zray.init(address=sys.argv[1], namespace="shared")
options = {"recovery": "state", "durable": True} if sys.argv[3:] else {}
zray.get(Service.options(**options).remote().ready.remote())
"""


def test_a_class_keeps_the_files_of_a_remote_function_that_it_captures(directories, tmp_path):
    (files := tmp_path / "files").mkdir()
    (files / "data.txt").write_text("kept")
    run(CAPTURE, directories[1], files)
    (files / "data.txt").unlink()
    await_collection(directories[1])
    assert zray.get(zray.get_actor("service").read.remote(), timeout=30) == "kept by the hook"


def test_a_durable_class_keeps_those_files_after_its_node_restarts(
    promptly, own_nodes, no_leaks, tmp_path
):
    def command(*words):
        subprocess.run([sys.executable, "-m", "zray.cli", *words, "--dir", node], check=True)

    node, files = str(tmp_path / "node"), tmp_path / "files"
    files.mkdir()
    (files / "data.txt").write_text("kept")
    command("start", "--num-cpus", "1")
    try:
        run(CAPTURE, node, files, "durable")
        (files / "data.txt").unlink()
        command("stop")
        shutil.rmtree(Path(node, "gcs"))  # The actor's own files have a copy of its code.
        command("start", "--num-cpus", "1")
        with zray.init(address=node, namespace="shared"):
            service = zray.get_actor("service")
            zray.get(service.ready.remote(), timeout=30)
            await_collection(node)
            assert zray.get(service.read.remote(), timeout=30) == "kept by the hook"
    finally:
        command("stop")


def own_class_id(_instance):
    (class_id,) = global_state.runtime().hooks.worker.context._code
    return class_id


def test_a_running_program_loses_only_the_code_that_it_has_dropped(directories, tmp_path):
    def closure(payload):
        return zray.remote(lambda: len(payload) + len(zray.get(array)))

    def stored_bytes():
        return sum(row["size_bytes"] or 0 for row in state.list_objects(limit=1000))

    array = zray.put(numpy.ones(10**6))
    kept = closure(bytes(5000))
    assert zray.get(kept.remote()) == 10**6 + 5000
    dormant = zray.remote(num_cpus=0, runtime_env={"working_dir": str(tmp_path)})(Busy)
    zray.get(dormant.remote().describe.remote())
    dropped = closure(bytes(6000))
    zray.get(dropped.remote())
    dropped_id = dropped._code.export.function_id
    del dropped
    zray.get(zray.remote(os.getpid).remote())  # A new task class releases the dropped ones.
    wait_until(lambda: not is_stored(dropped_id), 60)

    await_collection(directories[1])
    assert zray.get(kept.options(max_calls=1).remote()) == 10**6 + 5000
    assert zray.get(dormant.remote().describe.remote(), timeout=30) is None
    assert zray.get(closure(bytes(6000)).options(max_calls=1).remote()) == 10**6 + 6000

    assert stored_bytes() >= 8 * 10**6
    array = kept = None
    wait_until(
        lambda: (
            zray.get(zray.remote(lambda: 1).options(name=str(time.time())).remote())
            and stored_bytes() < 10**6
        ),
        60,
    )


def test_old_versions_of_a_directory_are_freed_while_the_driver_runs(directories, tmp_path):
    def read():
        return Path("data.bin").read_bytes()[:1]

    def stored_bytes():
        return sum(row["size_bytes"] or 0 for row in state.list_objects(limit=1000))

    def read_version(version):
        (tmp_path / "data.bin").write_bytes(bytes([version]) + noise)
        options = {"runtime_env": {"working_dir": str(tmp_path)}, "max_calls": 1}
        return zray.get(zray.remote(**options)(read).remote(), timeout=30)

    noise = os.urandom(2 * 10**6)
    with shrunk({"remote_function._UPLOADS_MAX": 1}):
        for version in range(5):
            assert read_version(version) == bytes([version])
    wait_until(lambda: stored_bytes() < 3 * len(noise), 60)
    assert read_version(0) == b"\0"


def test_status_names_a_stopped_process_until_it_answers(promptly, own_nodes, no_leaks):
    def problems():
        with AdminClient(directory) as admin:
            return [each for each in admin.query("status")["problems"] if "unused code" in each]

    with shrunk({"brokers.handlers.code_holders._SILENCE_S": 0.5}), zray.init("local", num_cpus=1):
        directory = global_state.runtime().connection.directory
        echo = zray.remote(num_cpus=0)(Echo).remote()
        os.kill(pid := zray.get(echo.pid.remote()), signal.SIGSTOP)
        run(PRELUDE + SENTINEL, directory)
        wait_until(problems, 30)
        assert f"(pid {pid})" in problems()[0]
        os.kill(pid, signal.SIGCONT)
        wait_until(lambda: not problems(), 30)


class Echo:
    last = None

    def echo(self, value):
        self.last = value
        return value.describe()

    def describe(self):
        return self.last.describe()

    def code_count(self):
        gc.collect()
        return len(stored_code.used)

    def pid(self):
        return os.getpid()


CRON = """
echo = zray.get_actor("echo")
for number in range(150):
    assert zray.get(echo.echo.remote(value(f"c{number}"))) == f"c{number}"
"""


def test_a_journaled_service_forgets_the_classes_of_ended_jobs(directories):
    options = {"name": "echo", "num_cpus": 0, "recovery": "state", "max_restarts": 1}
    echo = zray.remote(Echo).options(**options).remote()
    run(PRELUDE + CRON, directories[1])

    def has_forgotten():
        await_collection(directories[1])
        return zray.get(echo.code_count.remote()) < 30

    wait_until(has_forgotten, 40)
    os.kill(zray.get(echo.pid.remote()), signal.SIGKILL)
    assert zray.get(echo.describe.remote(), timeout=30) == "c149"


REGISTER = """
import os, sys, zray

def mark():
    os.environ["MARK"] = "by the hook"

zray.init(address=sys.argv[1], namespace="shared")
read = zray.remote(runtime_env={"worker_process_setup_hook": mark})(lambda: os.environ["MARK"])
zray.get(zray.get_actor("registry").add.remote(read))
"""


def test_a_remote_function_in_a_value_keeps_its_setup_hook(directories):
    @zray.remote(num_cpus=0, name="registry")
    class Registry:
        def add(self, function):
            self.function = function

        def run(self):
            return zray.get(self.function.remote()), self.function

    registry = Registry.remote()
    run(REGISTER, directories[1])
    await_collection(directories[1])
    result, function = zray.get(registry.run.remote(), timeout=30)
    assert result == zray.get(function.remote(), timeout=30) == "by the hook"
