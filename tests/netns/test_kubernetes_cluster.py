"""Runs the shipped manifests on a real Kubernetes control plane, with an imitated kubelet.

`scripts/test --long` installs conda-forge's kubernetes-server, kubernetes-client and etcd for this.
"""

import contextlib
import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.netns.hosts import Hosts
from tests.netns.kubernetes.container import Container
from tests.netns.kubernetes.control_plane import NAMESPACED, PROGRAMS, ApiError, ControlPlane
from tests.netns.kubernetes.kubelet import Kubelet
from tests.waiting import wait_until

MISSING = ", ".join(name for name, path in PROGRAMS.items() if path is None)
pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(bool(MISSING), reason=f"{MISSING} missing: use `scripts/test --long`"),
]

VOTERS = ("zray-0", "zray-1", "zray-2")
DIRECTORY = "/var/lib/zray/node"
TIMEOUT_S = 180
COUNT = f"""
import zray
zray.init({DIRECTORY!r}, namespace="test")

@zray.remote(recovery="state", durable=True, survives="node", lifetime="detached")
class Counter:
    count = 0

    def add(self):
        self.count += 1
        return self.count

counter = Counter.options(name="counter", get_if_exists=True).remote()
print("count:", zray.get(counter.add.remote(), timeout=120))
"""
FILL = f"""
import os, zray
from zray.util import kv
zray.init({DIRECTORY!r})
for number in range(800):
    kv.put(f"key-{{number}}", os.urandom(64 * 1024))
"""


class Operator:
    """Does what docs/operate/deploy.md describes."""

    def __init__(self, plane: ControlPlane, kubelet: Kubelet) -> None:
        self.plane, self.kubelet, self.kubectl = plane, kubelet, plane.kubectl
        plane.host.run("zray-node keygen --dir keys")
        self.kubectl("create secret generic zray-keys --from-file=keys.json=keys/keys.json")

    def apply(self, manifest: str) -> None:
        self.plane.host.run("zray-node", "launch", manifest)
        self.kubectl(f"apply --warnings-as-errors -f {manifest}.yaml")

    def container(self, name: str) -> Container:
        """Wait for the container "node" of a pod."""
        found: Container = wait_until(
            lambda: (pod := self.kubelet.pod(name)) and pod.containers.get("node"), TIMEOUT_S
        )
        return found

    def ask(self, command: str, pod: str = "zray-1") -> Any:
        program = self.container(pod).exec("zray-node", command, "--json", "--dir", DIRECTORY)
        return json.loads(program.wait())

    def count(self, pod: str) -> int:
        output = self.container(pod).exec("python", "-c", COUNT).wait(TIMEOUT_S)
        return int(output.partition("count:")[2].split()[0])

    def evict(self, pod: str) -> None:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        self.plane.create(f"{NAMESPACED}/pods/{pod}/eviction", **eviction)

    def await_nodes(self, count: int) -> None:
        wait_until(lambda: len(self.ask("status")["nodes"]) == count, TIMEOUT_S)

    def await_health(self) -> None:
        """Wait for three ready pods with three votes, and for two copies of each journal."""

        def is_healthy() -> bool:
            if not all((pod := self.kubelet.pod(name)) and pod.is_ready for name in VOTERS):
                return False
            votes = [row["role"] != "learner" and row["silent_s"] < 1 for row in self.ask("gcs")]
            return votes == [True] * 3 and not self.ask("status")["under_replicated_actors"]

        wait_until(is_healthy, TIMEOUT_S)
        self.kubectl("wait pdb/zray --for 'jsonpath={.status.disruptionsAllowed}=1' --timeout 2m")

    @contextlib.contextmanager
    def replacing(self, *names: str) -> Iterator[None]:
        """Wait after the block until new pods have replaced these, and the cluster is healthy."""
        old = [None, *map(self.kubelet.pod, names)]
        yield
        wait_until(lambda: all(self.kubelet.pod(name) not in old for name in names), TIMEOUT_S)
        self.await_health()


@pytest.fixture
def operator(hosts: Hosts) -> Iterator[Operator]:
    plane = ControlPlane(hosts)
    with contextlib.closing(Kubelet(plane, hosts)) as kubelet:
        made = Operator(plane, kubelet)
        made.apply("kubernetes")
        made.await_health()
        yield made


def test_a_durable_count_stays_exact_through_every_replacement_of_pods(operator: Operator):
    assert operator.ask("status")["problems"] == []
    assert operator.count("zray-0") == 1

    with operator.replacing("zray-0"):
        operator.evict("zray-0")
        with pytest.raises(ApiError, match="disruption budget"):
            operator.evict("zray-1")
    assert operator.count("zray-0") == 2

    with operator.replacing(*VOTERS):
        operator.kubectl("rollout restart statefulset/zray")
        operator.kubectl("rollout status statefulset/zray")
    assert operator.count("zray-1") == 3

    with operator.replacing("zray-0"):
        operator.kubectl("delete pvc/state-zray-0 pod/zray-0")
    assert [operator.count(name) for name in VOTERS] == [4, 5, 6]

    with operator.replacing(*VOTERS):
        operator.kubectl("delete pods --all")
    assert operator.count("zray-2") == 7

    with operator.replacing(*VOTERS):  # zray-0 loses its volume again, and now finds no other pod.
        operator.kubectl("delete pvc/state-zray-0 --wait=false")
        operator.kubelet.has_dns = False
        operator.kubectl("delete pods --all")
        operator.container("zray-0").program.expect("has no tables, and waits for", TIMEOUT_S)
        assert operator.ask("status", "zray-0")["cluster"]["voters"] == []
        operator.kubelet.has_dns = True
    assert [operator.count(name) for name in VOTERS] == [8, 9, 10]


def test_a_rollout_stops_the_next_pod_only_after_the_last_one_has_its_copies(operator: Operator):
    assert operator.kubectl("get statefulset/zray -o 'jsonpath={.spec.minReadySeconds}'") == ""
    assert operator.count("zray-0") == 1
    operator.container("zray-0").exec("python", "-c", FILL).wait(TIMEOUT_S)
    following = operator.kubelet.pod("zray-1")
    assert following is not None

    with operator.replacing(*VOTERS):
        # The first new pod has an empty volume, and needs over half a minute to copy the tables.
        operator.kubectl("delete pvc/state-zray-2 --wait=false")
        operator.kubelet.link = {"mbit": 12}
        operator.kubectl("rollout restart statefulset/zray")
        wait_until(following.deleted.is_set, 2 * TIMEOUT_S)
        operator.kubelet.link = {}
        members = operator.ask("gcs", "zray-0")
        assert [row["role"] != "learner" for row in members] == [True] * 3
        (replica,) = (row for row in members if row["address"].startswith("zray-2."))
        assert replica["silent_s"] < 5, "this is the voter of the lost volume"
        operator.kubectl("rollout status statefulset/zray")
    assert operator.count("zray-2") == 2


def test_further_pods_are_admitted_and_come_and_go_without_a_problem(operator: Operator):
    operator.apply("kubernetes-autoscale")
    operator.kubectl("scale statefulset/zray --replicas 4")
    operator.await_nodes(6)
    assert len(operator.ask("gcs")) == 3
    autoscaler = operator.kubelet.pod("zray-autoscaler")
    assert autoscaler is not None
    url = f"http://{autoscaler.host.address}:6391/metrics"
    scrape = f"import urllib.request as r; print(r.urlopen({url!r}).read())"
    gauge = "zray_autoscaler_wanted_nodes{"
    wait_until(lambda: gauge in operator.plane.host.run("python", "-c", scrape, check=False), 60)

    killed = operator.container("zray-worker-0")
    killed.kill()
    wait_until(lambda: operator.container("zray-worker-0") is not killed, TIMEOUT_S)
    operator.container("zray-worker-0").program.expect("A node runs", TIMEOUT_S)

    operator.kubectl("delete -f kubernetes-autoscale.yaml")
    operator.kubectl("scale statefulset/zray --replicas 3")
    operator.await_nodes(3)
    assert operator.ask("status")["problems"] == []
