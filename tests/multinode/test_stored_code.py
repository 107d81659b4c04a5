"""Stored code reaches other jobs, and is deleted when no job or detached actor can use it."""

import os
import signal
import subprocess
import sys

import pytest

import zray
from tests.waiting import wait_until
from zray.brokers.gcs.backup import rows_in
from zray.launch.admin_client import Observer
from zray.util import state

DEPLOY = """
import dataclasses, sys, zray

@dataclasses.dataclass
class Point:
    x: int

@zray.remote(num_cpus=0, lifetime="detached", max_restarts=1, max_task_retries=1)
class Service:
    def points(self):
        return [Point(1), Point(2)]

zray.init(address=sys.argv[1], namespace="shared")
service = Service.options(name=sys.argv[2] or None, resources={"first": 1}).remote()
for _ in range(3):  # From its second value on, a class travels by its hash.
    zray.get(service.points.remote())
"""
COLLECT_AT_ONCE = """
import sys
if "zray.brokers" in sys.orig_argv:
    from zray.brokers.gcs import code_gc
    code_gc.COLLECT_AFTER = 1
"""


def deploy(node, name):
    subprocess.run([sys.executable, "-c", DEPLOY, node.directory, name], check=True, timeout=50)


def test_a_driver_reads_a_value_whose_class_is_of_an_ended_job_on_another_node(cluster):
    first, second = cluster.add_node(resources={"first": 1}), cluster.add_node()
    deploy(first, "service")
    with zray.init(address=second.directory, namespace="shared"):
        points = zray.get(zray.get_actor("service").points.remote(), timeout=30)
        assert [point.x for point in points] == [1, 2]


@pytest.mark.parametrize("name", ["service", ""], ids=["named", "nameless"])
def test_code_stays_while_a_detached_actor_lives(cluster, tmp_path, monkeypatch, name):
    (tmp_path / "sitecustomize.py").write_text(COLLECT_AT_ONCE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    first = cluster.add_node(resources={"first": 1})

    def stored_rows():
        with Observer(first.directory) as observer:
            place, part = observer.backup(b"")
            parts = [part]
            while place:
                place, part = observer.backup(place)
                parts.append(part)
        return sum(row.table == "functions" for row in rows_in(parts))

    def living_pids():
        alive = state.list_actors(address=first.directory, filters=[("state", "=", "ALIVE")])
        return {row["pid"] for row in alive}

    deploy(first, name)
    (pid,) = living_pids()
    os.kill(pid, signal.SIGKILL)
    wait_until(lambda: living_pids() - {pid}, 30, what="a restart, which needs the class")
    assert stored_rows()
    os.kill(*living_pids(), signal.SIGKILL)
    wait_until(lambda: not stored_rows(), 30)

    with zray.init(address=first.directory):
        assert zray.get(zray.remote(lambda: 7).remote()) == 7
