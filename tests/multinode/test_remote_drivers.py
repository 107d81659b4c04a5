"""Tests remote drivers, which connect with zray://HOST:PORT.

A remote driver starts its own node without resources, unless a node of the cluster already runs on
its machine.
"""

import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import psutil
import pytest

import zray
from tests.cluster.nodes import Place, line_of
from tests.leaks import Snapshot, command_of
from tests.leases import DEFAULT_LEASE_S
from tests.multinode.commands import printed
from tests.multinode.test_start_join import start
from tests.tiers import sweep
from tests.waiting import wait_until
from zray import errors
from zray.state import ask
from zray.testing import Cluster


@pytest.fixture
def nodes(cluster: Cluster) -> Cluster:
    """Start two nodes for one test."""
    cluster.add_node(num_cpus=2)
    cluster.add_node(num_cpus=1, resources={"far": 1})
    return cluster


@pytest.fixture(scope="module")
def standing(own_nodes: None) -> Iterator[Cluster]:
    """Start a shared node for the tests of failed connections."""
    with Cluster(lease_s=DEFAULT_LEASE_S) as made:
        made.add_node(num_cpus=1)
        yield made


def address_of(cluster: Cluster) -> str:
    return f"zray://{cluster.nodes[0].address}"


@pytest.fixture
def connect(nodes: Cluster) -> Iterator[Callable[..., Any]]:
    def init(**options: Any) -> Any:
        return zray.init(address_of(nodes), keys=nodes.keys, **options)

    yield init
    zray.shutdown()


def drivers_elsewhere(cluster: Cluster) -> int:
    return int(ask("cluster", address=cluster.nodes[0].directory)["drivers_elsewhere"])


@zray.remote
class Counter(zray.Actor):
    def __init__(self, start: Any = 0) -> None:
        self.value = start

    def add(self, amount: Any) -> Any:
        self.value += amount
        return self.value

    def pid(self) -> int:
        return os.getpid()

    def node(self) -> str:
        return str(zray.get_runtime_context().get_node_id())


@zray.remote
def total(array: Any) -> tuple[float, str]:
    return float(array.sum()), str(zray.get_runtime_context().get_node_id())


def test_tasks_run_on_the_clusters_nodes_and_never_on_the_drivers_node(
    connect: Callable[..., Any], nodes: Cluster
) -> None:
    context = connect()
    known = {node.node_id for node in nodes.nodes}
    assert {row["NodeID"] for row in zray.nodes()} == known
    assert context.node_id not in known
    assert context.resources == {}
    assert zray.cluster_resources()["CPU"] == 3
    large = zray.put(np.ones(1 << 20))
    found = zray.get([total.remote(large) for _ in range(6)], timeout=30)
    assert {value for value, _node in found} == {float(1 << 20)}
    assert {node for _value, node in found} <= known
    # A task without resource requirements would also fit on the driver's node.
    assert zray.get(total.options(num_cpus=0).remote(large), timeout=30)[1] in known
    far = zray.get(total.options(resources={"far": 1}).remote(large), timeout=30)
    assert far[1] == nodes.nodes[1].node_id
    result = zray.get(_made.remote(1 << 20), timeout=30)
    assert result.sum() == 1 << 20


@zray.remote
def _made(count: int) -> Any:
    return np.ones(count)


@zray.remote
def _nested(depth: int) -> int:
    return depth if depth == 0 else zray.get(_nested.remote(depth - 1)) + 1


@zray.remote
def _fails() -> None:
    raise LookupError("as it should")


def test_actors_names_kv_nested_tasks_and_errors_work_from_a_remote_driver(
    connect: Callable[..., Any],
) -> None:
    connect(namespace="elsewhere")
    actor: Any = Counter.options(name="named", num_cpus=0).remote(1)
    assert zray.get(actor.add.remote(2), timeout=30) == 3
    assert zray.get(zray.get_actor("named").add.remote(1), timeout=30) == 4
    assert zray.get([actor.add.remote(1) for _ in range(100)], timeout=30)[-1] == 104
    from zray.util import kv

    kv.put(b"key", b"value")
    assert kv.get(b"key") == b"value"
    assert zray.get(_nested.remote(3), timeout=30) == 3
    assert list(zray.get(_identity.map(range(50)), timeout=30)) == list(range(50))
    with pytest.raises(LookupError, match="as it should"):
        zray.get(_fails.remote(), timeout=30)
    zray.kill(actor)
    with pytest.raises(errors.ActorDiedError):
        zray.get(actor.add.remote(1), timeout=30)


@zray.remote
def _identity(value: Any) -> Any:
    return value


@zray.remote
def _added(counter: Any) -> int:
    return int(zray.get(counter.add.remote(1)))


def test_a_remote_drivers_actor_restarts_while_other_nodes_call_it(
    connect: Callable[..., Any], nodes: Cluster
) -> None:
    """The driver's node owns the actor, and its notifications must pass the peers' validation."""
    connect()
    lasting = {"max_restarts": -1, "max_task_retries": -1, "resources": {"far": 0.1}}
    actor: Any = Counter.options(num_cpus=0, **lasting).remote()
    near = {"resources": None, "scheduling_strategy": "SPREAD"}
    assert max(zray.get([_added.options(**near).remote(actor) for _ in range(6)], timeout=30)) == 6
    os.kill(zray.get(actor.pid.remote(), timeout=30), signal.SIGKILL)
    assert max(zray.get([_added.options(**near).remote(actor) for _ in range(6)], timeout=30)) == 6
    assert drivers_elsewhere(nodes) == 1
    assert "shut out" not in Path(nodes.nodes[0].directory, "node.log").read_text()


@pytest.mark.short_lease
@pytest.mark.long
def test_a_node_that_rejoins_with_a_new_id_serves_a_remote_driver(
    connect: Callable[..., Any], nodes: Cluster
) -> None:
    """A restarted node reconnects to its former peers, which must exclude the driver's node."""
    connect()
    head, far = nodes.nodes
    old = far.node_id
    os.kill(far.pid, signal.SIGSTOP)
    try:
        wait_until(lambda: len(zray.nodes()) == 1 or not zray.nodes()[1]["Alive"], 20)
    finally:
        os.kill(far.pid, signal.SIGCONT)
    wait_until(lambda: far.node_id != old, 20)
    wait_until(lambda: "far" in zray.cluster_resources(), 20)
    there = total.options(resources={"far": 1})
    assert zray.get(there.remote(np.ones(4)), timeout=20) == (4.0, far.node_id)
    assert all(
        "was refused" not in Path(node.directory, "node.log").read_text() for node in (head, far)
    )


def test_nothing_leaks_when_a_remote_driver_exits(
    connect: Callable[..., Any], nodes: Cluster
) -> None:
    directory = connect().address
    (node,) = [
        each for each in psutil.Process().children() if directory in " ".join(command_of(each))
    ]
    assert node.children() == [], "a node without work has no workers and no zygote"
    actor: Any = Counter.options(name="gone", namespace="here").remote()
    zray.get(actor.add.remote(1), timeout=30)
    assert drivers_elsewhere(nodes) == 1
    zray.shutdown()
    assert not node.is_running()
    assert not os.path.exists(directory)
    wait_until(lambda: drivers_elsewhere(nodes) == 0)
    with zray.init(nodes.address, namespace="here"):
        wait_until(lambda: zray.available_resources().get("CPU") == 3)
        with pytest.raises(errors.ActorNotFoundError):
            zray.get_actor("gone")


DETACHES = """
import sys, zray
zray.init(sys.argv[1], keys=sys.argv[2], namespace="kept")

@zray.remote(num_cpus=0)
class Kept:
    def __init__(self, start, *, more=0):
        self.value = start + more
    def get(self):
        self.value += 1
        return self.value

made = Kept.options(name="kept", lifetime="detached").remote(40, more=1)
print(zray.get(made.get.remote(), timeout=20))
again = Kept.options(name="kept", lifetime="detached", get_if_exists=True).remote(0)
print(zray.get(again.get.remote(), timeout=20))
try:
    Kept.options(name="kept", lifetime="detached").remote(0)
except zray.errors.NameTakenError:
    print("taken", flush=True)
"""


def test_a_detached_actor_outlives_the_remote_driver_that_created_it(
    place: Place, nodes: Cluster, connect: Callable[..., Any]
) -> None:
    assert nodes.keys is not None
    child = place.launch(DETACHES, address_of(nodes), nodes.keys, embedded=True)
    out, err = child.communicate(timeout=40)
    assert out == "42\n43\ntaken\n", out + err
    wait_until(lambda: drivers_elsewhere(nodes) == 0)
    connect(namespace="kept")
    kept = zray.get_actor("kept")
    assert zray.get(kept.get.remote(), timeout=30) == 44
    zray.kill(kept)


@pytest.mark.long
def test_files_of_a_runtime_env_reach_every_node_and_stay_with_detached_actors(
    nodes: Cluster, connect: Callable[..., Any], tmp_path: Path
) -> None:
    (tmp_path / "data.txt").write_text("some data")
    connect(namespace="kept", runtime_env={"working_dir": str(tmp_path)})

    @zray.remote
    def read() -> str:
        return Path("data.txt").read_text()

    @zray.remote(lifetime="detached", name="reads", resources={"far": 1})
    class Reads:
        def read(self) -> Any:
            return zray.get(read.remote())

    far = read.options(resources={"far": 1})
    assert zray.get([read.remote(), far.remote()], timeout=30) == ["some data"] * 2
    assert zray.get(Reads.remote().read.remote(), timeout=30) == "some data"
    zray.shutdown()
    connect(namespace="kept")
    reads = zray.get_actor("reads")
    assert zray.get(reads.read.remote(), timeout=30) == "some data"
    zray.kill(reads)


WAITS = """
import sys, zray
zray.init(sys.argv[1], keys=sys.argv[2])

@zray.remote
def forever():
    import time
    time.sleep(1000)

refs = [forever.remote() for _ in range(2)]
print(len(zray.wait(refs, timeout=1)[1]), flush=True)
sys.stdin.readline()
"""


@pytest.mark.parametrize("how", sweep([signal.SIGKILL, signal.SIGINT], in_ci=1))
def test_the_resources_of_a_killed_driver_are_released(
    place: Place, nodes: Cluster, how: int
) -> None:
    assert nodes.keys is not None
    child = place.launch(WAITS, address_of(nodes), nodes.keys, embedded=True)
    assert line_of(child) == "2"
    child.send_signal(how)
    child.communicate(timeout=20)
    place.await_no_process()
    wait_until(lambda: drivers_elsewhere(nodes) == 0)
    with zray.init(nodes.address):
        wait_until(lambda: zray.available_resources().get("CPU") == 3, 20)
    assert not list(place.folder.glob("zray-*"))


@pytest.mark.usefixtures("no_leaks")
def test_a_remote_driver_connects_over_ipv6(place: Place) -> None:
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError:
        pytest.skip("this machine has no ::1")
    keys = str(place.folder / "keys")
    printed("keygen", "--dir", keys)
    head = place.start("--head", "--host", "::1", "--keys", keys, "--num-cpus", "1")
    address = head["address"].removeprefix("tcp://")
    assert address.startswith("[::1]:")
    with zray.init(f"zray://{address}", keys=keys):
        assert zray.get(_identity.remote(5), timeout=30) == 5
        assert zray.get(_made.remote(1 << 20), timeout=30).nbytes == 8 << 20


HOLDS_A_NAME = """
import sys, zray
zray.init(sys.argv[1], keys=sys.argv[2], namespace="shared")

@zray.remote(num_cpus=0)
class Holder:
    def ping(self): pass

holder = Holder.options(name="service").remote()
zray.get(holder.ping.remote())
print("named", flush=True)
sys.stdin.readline()
"""


@pytest.mark.short_lease
def test_the_name_of_another_remote_drivers_actor_is_taken_until_that_driver_is_lost(
    place: Place, nodes: Cluster, connect: Callable[..., Any]
) -> None:
    assert nodes.keys is not None
    other = place.launch(HOLDS_A_NAME, address_of(nodes), nodes.keys, embedded=True)
    assert line_of(other) == "named"
    connect(namespace="shared")
    service = Counter.options(name="service", num_cpus=0)
    with pytest.raises(errors.NameTakenError):
        service.remote()
    for each in psutil.Process(other.pid).children(recursive=True):
        each.kill()
    other.kill()
    # A supervisor restarts a service before the lease of its previous process has expired.
    assert zray.get(service.remote(1).add.remote(1), timeout=60) == 2


# -- failed connections --------------------------------------------------------------------------


def refused(address: str, within_s: float = 25.0, **options: Any) -> str:
    """Return the error from init(), and check that it is prompt and leaks no process."""
    began, before = time.monotonic(), set(psutil.Process().children())
    with pytest.raises((errors.NodeStartError, errors.SecurityError)) as caught:
        zray.init(address, **options)
    assert time.monotonic() - began < within_s
    assert not zray.is_initialized()
    wait_until(lambda: set(psutil.Process().children()) <= before)
    return f"{type(caught.value).__name__}: {caught.value}"


def test_init_fails_if_nothing_listens_on_the_port(no_leaks: Snapshot) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        said = refused(f"zray://127.0.0.1:{port}", 10.0)
    assert f"no node answers at 127.0.0.1:{port}" in said
    assert "zray-node status" in said


@pytest.mark.long
def test_init_fails_if_another_program_listens_on_the_port(standing: Cluster) -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        said = refused(f"zray://127.0.0.1:{other.getsockname()[1]}", keys=standing.keys)
    assert "has answered for" in said or "not a zray port" in said


def test_init_fails_if_the_keys_are_missing(standing: Cluster, tmp_path: Path) -> None:
    said = refused(address_of(standing), keys=str(tmp_path / "missing"))
    assert said.startswith("SecurityError")
    assert "ZRAY_KEYS" in said


def test_init_fails_with_the_keys_of_another_cluster(standing: Cluster, tmp_path: Path) -> None:
    other = str(tmp_path / "other")
    printed("keygen", "--dir", other)
    said = refused(address_of(standing), keys=other)
    assert "does not let this driver join" in said
    assert "keys of the same cluster" in said


def test_init_fails_without_keys_if_the_cluster_requires_them(standing: Cluster) -> None:
    assert "does not let this driver join" in refused(address_of(standing), keys="none")


@pytest.mark.long
def test_init_fails_if_the_cluster_cannot_reach_the_driver(standing: Cluster) -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))  # Bound but not listening, so connections are refused.
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        said = refused(address_of(standing), 30.0, keys=standing.keys, driver_advertise=address)
    assert f"must be able to connect to {address}" in said
    assert "driver_advertise" in said


def test_a_remote_driver_rejects_node_settings(standing: Cluster) -> None:
    for options in ({"num_cpus": 1}, {"labels": {"a": "b"}}, {"resources": {"x": 1}}):
        with pytest.raises(errors.OptionError, match="which has its settings already"):
            zray.init(address_of(standing), keys=standing.keys, **options)
    assert not zray.is_initialized()


# -- using a local node --------------------------------------------------------------------------

SHOWS = """
import os, sys, zray
context = zray.init(logging_level="INFO")
print(context.address, context.node_id, len(zray.nodes()))
"""


@pytest.mark.long
def test_a_node_of_the_cluster_on_this_machine_is_used(place: Place) -> None:
    head = start(
        place, "--head", "--grace-s", "120", "--num-cpus", "1", "--dir", str(place.folder / "a")
    )
    other = start(
        place,
        *("--join", head["address"], "--dir", str(place.folder / "b"), "--num-cpus", "1"),
    )
    assert head["driver"] == f"zray://{head['address']}"
    by_head = place.drive(SHOWS, env={"ZRAY_ADDRESS": head["driver"]})
    assert by_head.split()[2] == "2"
    assert by_head.split()[0] in (head["directory"], other["directory"])
    # Now use the other node's address.
    place.run("stop", "--dir", head["directory"])
    wait_until(lambda: place.run("status", "--json", env={"ZRAY_ADDRESS": ""}).returncode == 0)
    localhost = other["driver"].replace("127.0.0.1", "localhost")
    by_other = place.drive(SHOWS, env={"ZRAY_ADDRESS": localhost})
    assert by_other.split()[:2] == [other["directory"], other["node"]]
    # The command line resolves that address to the same node.
    shown = place.run("status", "--json", env={"ZRAY_ADDRESS": other["driver"]})
    assert other["node"] in shown.stdout
    assert place.run("stop", "--all").returncode == 0
    gone = place.run("status", env={"ZRAY_ADDRESS": other["driver"]})
    assert gone.returncode == 3
    assert "no node answers at" in gone.stderr


@pytest.mark.long
def test_without_an_address_init_uses_the_last_running_node_or_starts_its_own(
    place: Place,
) -> None:
    env = {"ZRAY_ADDRESS": ""}
    place.start()
    assert place.drive(SHOWS, env=env).split()[0] == str(place.node)
    own = "import zray; print(zray.init(num_cpus=1, object_store_memory=100<<20).address)"
    assert not place.drive(own, env=env).startswith(str(place.node))
    local = "import zray; print(zray.init('local', object_store_memory=100<<20).address)"
    assert not place.drive(local, env=env).startswith(str(place.node))
    # A killed node leaves a stale entry in the context file, which init() must skip.
    pid = place.ask()["pid"]
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: not psutil.pid_exists(pid) or psutil.Process(pid).status() == "zombie")
    child = place.launch(SHOWS, embedded=True, env=env | {"ZRAY_OBJECT_STORE_MEMORY": "100MiB"})
    out, err = child.communicate(timeout=30)
    assert child.returncode == 0, err
    assert not out.startswith(str(place.node))


@pytest.mark.long
def test_run_takes_an_address_and_keys(place: Place, nodes: Cluster) -> None:
    assert nodes.keys is not None
    program = place.program(SHOWS, "shows.py")
    done = place.run(
        *("run", "--address", address_of(nodes), "--keys", nodes.keys, str(program)),
        timeout_s=40,
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.split()[2] == "2"
    both = place.run("run", "--embedded", "--address", address_of(nodes), str(program))
    assert both.returncode == 2
    assert "exclude each other" in both.stderr
    wrong = place.run("run", "--address", "ray://host:1", str(program))
    assert wrong.returncode == 2
    assert "zray://HOST:PORT" in wrong.stderr
