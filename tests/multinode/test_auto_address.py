"""Tests init("auto") in a subprocess of a worker."""

import subprocess
import sys

import pytest

import zray
from zray.cluster_utils import Cluster
from zray.errors import NodeStartError

pytestmark = pytest.mark.slow

CHILD = """
import zray
zray.install_as_ray()
import ray
ray.init("auto")
print(ray.get_runtime_context().get_node_id())
"""


def node_of_child(**options):
    """Return the node of a task, and the node to which its subprocess connects."""
    command = [sys.executable, "-c", CHILD]

    def task():
        child = subprocess.check_output(command, text=True).strip()
        return zray.get_runtime_context().get_node_id(), child

    return zray.get(zray.remote(task).options(**options).remote(), timeout=60)


def test_a_subprocess_finds_an_embedded_node_and_leaves_it_running():
    with zray.init("local", num_cpus=1):
        own, child = node_of_child()
        assert child == own
        assert zray.get(zray.remote(lambda: 1).remote(), timeout=60) == 1


def test_a_subprocess_finds_the_node_of_its_worker_among_several():
    cluster = Cluster()
    try:
        for name in "ab":
            cluster.add_node(num_cpus=1, resources={name: 1})
        with zray.init(cluster.address):
            for name in "ab":
                own, child = node_of_child(resources={name: 1})
                assert child == own
    finally:
        cluster.shutdown()


def test_a_subprocess_of_a_dead_node_does_not_join_another_cluster(monkeypatch, tmp_path):
    monkeypatch.setenv("ZRAY_PARENT_NODE", str(tmp_path))
    with pytest.raises(NodeStartError, match=f"no node at {tmp_path}"):
        zray.init("auto")
