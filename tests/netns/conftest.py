"""Fixtures for clusters whose nodes run in separate network namespaces.

`fleet` has a head with the driver, and two nodes with the resource "far". In `voters`, all three
are GCS voters. `hosts` is an empty network for separate hosts. The tests are skipped if namespaces
cannot be created.
"""

import contextlib
import json
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.cluster.nodes import COMMAND, Place
from tests.leaks import Snapshot
from tests.netns.hosts import Hosts
from tests.netns.network import Machine, Network, reason_for_none
from tests.waiting import wait_until
from zray.errors import ClusterError
from zray.launch.admin_client import AdminClient

HERE = Path(__file__).parent


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Give every test in this directory the marker "cluster"."""
    for item in items:
        if HERE in item.path.parents:
            item.add_marker(pytest.mark.cluster)


@pytest.fixture(scope="session")
def namespaces(own_nodes: None) -> None:
    """Skip the test if network namespaces are unavailable."""
    reason = reason_for_none()
    if reason and os.environ.get("CI") == "true" and "install" in reason:
        pytest.fail(reason)
    if reason:
        pytest.skip(reason)


@contextlib.contextmanager
def temporary_hosts(run_folder: Path) -> Iterator[Hosts]:
    """Provide hosts for a fixture of any scope. pytest shows their node logs after a failure."""
    with (
        tempfile.TemporaryDirectory(prefix="h", dir=run_folder) as folder,
        contextlib.closing(Hosts(Path(folder))) as made,
    ):
        try:
            yield made
        finally:
            for host in made.all:
                print(f"node.log of {host.name}:\n{host.node_log()[-4000:]}")


@pytest.fixture
def hosts(namespaces: None, run_folder: Path) -> Iterator[Hosts]:
    with temporary_hosts(run_folder) as made:
        yield made


class Node:
    """A node in its own network namespace."""

    def __init__(self, machine: Machine, directory: Path, pid: int) -> None:
        self.machine, self.directory, self.pid = machine, directory, pid
        self._told = ""

    @property
    def node_id(self) -> str:
        """The id that the node reported last. It changes with each incarnation."""
        with contextlib.suppress(OSError, ValueError):
            self._told = str(json.loads((self.directory / "node.json").read_text())["node"])
        return self._told

    def ask(self, what: str) -> Any:
        with AdminClient(str(self.directory)) as observer:
            return observer.query(what)

    def log(self) -> str:
        return (self.directory / "node.log").read_text()

    def known(self) -> int:
        """Return the number of nodes that this node sees, or 0 if it does not answer."""
        try:
            return int(self.ask("cluster")["nodes"])
        except ClusterError:
            return 0

    def is_idle(self) -> bool:
        resources = self.ask("status")["resources"]
        return bool(resources["available"] == resources["total"])


class Fleet:
    """The nodes of one test."""

    def __init__(self, place: Place, network: Network) -> None:
        self.place, self.network = place, network
        self.nodes: list[Node] = []

    def start(self, *options: str, on: Machine | None = None, at: Path | None = None) -> Node:
        """Start a node, on a new machine unless one is given."""
        machine = on or self.network.add()
        directory = at or self.place.folder / f"n{len(self.nodes)}"
        if self.nodes and "--head" not in options:
            options = ("--join", f"{self.nodes[0].machine.address}:6380", *options)
        done = subprocess.run(
            [
                *(*machine.prefix, *COMMAND, "start", "--json", "--dir", str(directory)),
                *("--host", machine.address, "--port", "6380", "--object-store-memory", "64MiB"),
                *options,
            ],
            env=self.place.env,
            capture_output=True,
            text=True,
            timeout=40,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        node = Node(machine, directory, int(json.loads(done.stdout)["pid"]))
        self.nodes.append(node)
        return node

    def await_all(self, timeout_s: float = 30.0) -> None:
        """Wait until all nodes know each other."""
        count = len(self.nodes)
        wait_until(lambda: {node.known() for node in self.nodes} == {count}, timeout_s)

    def stop(self) -> None:
        """Stop all nodes, and check that no process remains."""
        self.place.run("stop", "--all")
        self.place.await_no_process()


@pytest.fixture
def fleet(namespaces: None, run_folder: Path, no_leaks: Snapshot, lease_s: int) -> Iterator[Fleet]:
    yield from _made(run_folder, lease_s=lease_s)


@pytest.fixture
def voters(namespaces: None, run_folder: Path, no_leaks: Snapshot, lease_s: int) -> Iterator[Fleet]:
    yield from _made(run_folder, "--voter", lease_s=lease_s)


def _made(run_folder: Path, *options: str, lease_s: int) -> Iterator[Fleet]:
    place = Place(Path(tempfile.mkdtemp(prefix="n", dir=run_folder)))
    place.env["HOME"] = str(place.folder)
    network = Network()
    made = Fleet(place, network)
    try:
        made.start("--head", "--lease-s", str(lease_s), "--num-cpus", "1")
        for _ in range(2):
            made.start("--num-cpus", "2", "--resources", '{"far": 2}', *options)
        made.await_all()
        with zray.init(str(made.nodes[0].directory), log_to_driver=False):
            yield made
        made.stop()
    finally:
        place.close()
        network.close()
        shutil.rmtree(place.folder)
