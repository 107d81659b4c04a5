"""Stored code reaches other jobs, and lasts as long as the values that need it."""

import subprocess
import sys
from pathlib import Path

import zray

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


def deploy(node, name):
    subprocess.run([sys.executable, "-c", DEPLOY, node.directory, name], check=True, timeout=50)


def test_a_driver_reads_a_value_whose_class_comes_from_an_ended_job_on_another_node(cluster):
    first, second = cluster.add_node(resources={"first": 1}), cluster.add_node()
    deploy(first, "service")
    with zray.init(address=second.directory, namespace="shared"):
        points = zray.get(zray.get_actor("service").points.remote(), timeout=30)
        assert [point.x for point in points] == [1, 2]


class Keeper:
    def keep(self, function):
        self.function = function

    def run(self):
        return zray.get(self.function.remote())


def test_a_remote_function_in_durable_state_keeps_its_files_after_a_restart(own_nodes, tmp_path):
    (files := tmp_path / "files").mkdir()
    (files / "data").write_text("kept")
    keeper = zray.remote(
        name="keeper", num_cpus=0, recovery="state", durable=str(tmp_path / "state")
    )
    read = zray.remote(runtime_env={"working_dir": str(files)})(lambda: Path("data").read_text())
    with zray.init("local", num_cpus=1):
        zray.get(keeper(Keeper).remote().keep.remote(read))
    (files / "data").unlink()
    with zray.init("local", num_cpus=1):
        assert zray.get(keeper(Keeper).remote().run.remote(), timeout=30) == "kept"
