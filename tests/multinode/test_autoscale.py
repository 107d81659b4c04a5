"""`zray-node autoscale` with real nodes."""

import json
import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.waiting import wait_until
from zray.exceptions import OptionError
from zray.util import placement_group, remove_placement_group, request_resources

pytestmark = pytest.mark.timeout(180)
WAIT_S = 60
LOCAL = ("--provider", "local", "--idle", "1", "--object-store-memory", "64MiB")


class Scaled:
    """A head without CPUs, and its autoscalers."""

    def __init__(self, place):
        self.place, self.log = place, place.folder / "autoscaler.log"
        self.report = place.start("--head", "--num-cpus", "0")
        self.log.touch()

    def autoscale(self, *options):
        starts = self.log.read_text().count("adopted")
        with self.log.open("a") as log:
            command, place = [*COMMAND, "autoscale", *options], self.place
            child = subprocess.Popen(
                command, env=place.env, cwd=place.folder, stdout=log, stderr=log
            )
        place.children.append(child)
        wait_until(lambda: self.log.read_text().count("adopted") > starts, WAIT_S)
        return child

    def nodes(self):
        return self.place.ask("nodes")[1:]

    def await_nodes(self, count):
        wait_until(lambda: len(self.nodes()) == count, WAIT_S, what=f"{count} nodes")

    def leftovers(self):
        folder = self.place.folder
        files = [*folder.glob(".zray/launches/*"), *folder.glob("zray-*/node.lock")]
        return [*files, *self.nodes(), *self.place.processes(f"{folder}/zray-")]

    def await_head_alone(self):
        wait_until(lambda: not self.leftovers(), WAIT_S, what="the removal of all launches")
        keys = json.loads(self.place.run("keys", "list", "--json").stdout)["keys"]
        assert {key["state"] for key in keys if key["member"].startswith("zray-")} == {"revoked"}


@pytest.fixture
def scaled(place):
    made = Scaled(place)
    with zray.init(str(place.node)):
        yield made
        print(made.log.read_text(), made.leftovers())


@zray.remote
def gated(gate, number):
    Path(f"{gate}-{zray.get_runtime_context().get_node_id()}").touch()
    wait_until(Path(gate).exists, 2 * WAIT_S)
    return np.full(50_000, number), zray.put(np.full(50_000, -number))


def assert_results(refs):
    for number, (array, inner) in enumerate(zray.get(refs, timeout=WAIT_S)):
        assert (array == number).all()
        assert (zray.get(inner, timeout=WAIT_S) == -number).all()


def test_a_burst_grows_the_cluster_which_shrinks_with_nothing_lost(scaled, tmp_path, capfd):
    scaled.autoscale(*LOCAL, "--max", "4")
    # Without retries, a lost result is not reconstructed.
    refs = [gated.options(max_retries=0).remote(tmp_path / "gate", n) for n in range(20)]
    wait_until(lambda: len([*tmp_path.glob("gate-*")]) == 4, WAIT_S)
    wait_until(lambda: "4 running, 0 starting" in scaled.place.run("status").stdout, WAIT_S)
    (tmp_path / "gate").touch()
    zray.wait(refs, num_returns=len(refs), timeout=WAIT_S, fetch_local=False)
    scaled.await_head_alone()
    assert_results(refs)
    assert scaled.log.read_text().count("starting a node") == 4
    assert scaled.place.ask("cluster_status")["problems"] == []
    assert "can't begin" not in capfd.readouterr().err


@pytest.mark.long
def test_the_autoscaler_and_its_nodes_may_be_killed_at_any_stage(scaled, tmp_path):
    options = (*LOCAL, "--max", "3")
    refs = [gated.remote(tmp_path / "gate", n) for n in range(12)]
    child = scaled.autoscale(*options)
    second = scaled.place.run("autoscale", *options)
    assert second.returncode == 1
    assert f"already has an autoscaler, pid {child.pid}" in second.stderr

    def restart_after(line, times):
        wait_until(lambda: scaled.log.read_text().count(line) >= times, WAIT_S, what=line)
        child.kill()
        child.wait()
        return scaled.autoscale(*options)

    child = restart_after("joined as", 3)
    assert "adopted 3 nodes" in scaled.log.read_text()
    for process in scaled.place.processes(scaled.nodes()[0]["Directory"]):
        process.kill()
    child = restart_after("starting a node", 4)
    scaled.await_nodes(3)
    (tmp_path / "gate").touch()
    child = restart_after("draining", 1)
    scaled.await_head_alone()
    assert_results(refs)


@zray.remote
class Where:
    def node_type(self):
        return zray.get_runtime_context().get_node_labels()["zray.io/node-type"]


@pytest.mark.long
def test_actors_groups_and_the_floor_start_their_types_and_keep_their_nodes(scaled):
    text = """
    provider = "local"
    idle = 1
    max = 2
    [types.licensed]
    resources = {license = 1}
    [types.plain]
    labels = {disk = "ssd"}
    """
    child = scaled.autoscale("--config", str(scaled.place.program(text, "pools.toml")))
    actor = Where.options(resources={"license": 1}, max_restarts=1).remote()
    assert zray.get(actor.node_type.remote(), timeout=WAIT_S) == "licensed"
    (licensed,) = scaled.nodes()
    # This actor replaces the first, and holds no resources. A drain would restart it.
    there = {"zray.io/node-type": "licensed"}
    resident = Where.options(num_cpus=0, label_selector=there, max_restarts=1).remote()
    zray.get(resident.node_type.remote(), timeout=WAIT_S)
    zray.kill(actor)
    ssd = [{"disk": "ssd"}] * 2
    group = placement_group([{"CPU": 0.5}] * 2, "STRICT_SPREAD", bundle_label_selector=ssd)
    zray.get(group.ready(), timeout=WAIT_S)
    request_resources(bundles=[{"CPU": 1}], bundle_label_selectors=ssd[:1])
    remove_placement_group(group)
    wait_until(lambda: "has left" in scaled.log.read_text(), WAIT_S)
    assert len(scaled.nodes()) == 2
    child.send_signal(signal.SIGINT)
    assert child.wait(WAIT_S) == 0
    assert [row["NodeID"] for row in scaled.nodes()] == [licensed["NodeID"]]
    assert "still in use" in scaled.log.read_text()


_SCRIPT = f"""#!{sys.executable}
import pathlib, subprocess, sys
_, action, name, *rest = sys.argv
with open("calls", "a") as calls:
    print(action, name, file=calls)
mode = pathlib.Path("mode").read_text()
if action == "up" and mode == "fail":
    sys.exit("the quota is used up [/eu]")
if action == "up" and mode == "work":
    subprocess.Popen([*{COMMAND}, "start", "--keys", *rest])
print("the machine is booting")
"""


@pytest.mark.long
def test_the_errors_of_a_command_show_in_status_and_why_until_it_works(scaled):
    place, label = scaled.place, {"note": "a b; $(false) 'c'"}
    place.program(_SCRIPT, "vm").chmod(0o700)
    mode = place.program("fail", "mode")
    options = ["--provider", "command", "--start", "./vm up", "--stop", "./vm down", "--max", "1"]
    options += ["--idle", "1", "--labels", json.dumps(label)]
    child = scaled.autoscale(*options, "--start-timeout", "3")
    ref = zray.remote(label_selector={"note": "exists()"})(time.time).remote()
    for text in ("code 1: the quota is used up [/eu]", "within 3 s: the machine is booting"):
        wait_until(lambda text=text: text in place.run("status").stdout, WAIT_S, what=text)
        assert text in place.run("why", ref.hex()).stdout
        mode.write_text("silent")
    child.terminate()
    assert child.wait(WAIT_S) == 0
    mode.write_text("work")
    scaled.autoscale(*options)
    assert label.items() <= wait_until(scaled.nodes, WAIT_S)[0]["Labels"].items()
    assert zray.get(ref, timeout=WAIT_S)
    scaled.await_head_alone()
    calls = (place.folder / "calls").read_text()
    assert set(re.findall(r"up (\S+)", calls)) <= set(re.findall(r"down (\S+)", calls))


@pytest.mark.quick
def test_the_wanted_number_of_nodes_is_a_metric(scaled):
    options = ("--provider", "kubernetes", "--max", "9", "--num-cpus", "2", "--idle", "0")
    scaled.autoscale(*options, "--metrics", "127.0.0.1:0")
    url = re.search(r"http://\S+", scaled.log.read_text())[0]

    def wants(count):
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url) as reply:
            return b'zray_autoscaler_wanted_nodes{NodeType="default"} %d.0' % count in reply.read()

    request_resources(num_cpus=5)
    wait_until(lambda: wants(3), WAIT_S)
    request_resources()
    wait_until(lambda: wants(0), WAIT_S)
    for bad in ({"num_cpus": -1}, {"num_cpus": "2"}, {"bundles": [{}]}, {"bundles": {"CPU": 1}}):
        with pytest.raises(OptionError):
            request_resources(**bad)


@pytest.mark.long
def test_the_autoscaler_rides_out_a_restart_of_the_head(scaled):
    scaled.autoscale(*LOCAL, "--min", "1", "--max", "1")
    scaled.await_nodes(1)
    os.kill(scaled.report["pid"], signal.SIGKILL)
    wait_until(lambda: not scaled.place.processes(str(scaled.place.node)), WAIT_S)
    scaled.place.start("--head", "--num-cpus", "0")
    wait_until(lambda: "adopted 1 nodes" in scaled.log.read_text(), WAIT_S)
    scaled.await_nodes(1)


@pytest.mark.long
def test_a_lost_result_is_demand_for_a_new_node(scaled):
    scaled.autoscale("--provider", "local", "--object-store-memory", "64MiB", "--max", "1")
    ref = zray.remote(lambda: np.ones(500_000)).remote()
    zray.wait([ref], timeout=WAIT_S, fetch_local=False)
    wait_until(lambda: not scaled.place.ask("tasks"))
    (node,) = scaled.nodes()
    os.kill(json.loads(Path(node["Directory"], "node.json").read_text())["pid"], signal.SIGKILL)
    scaled.await_nodes(0)
    assert zray.get(ref, timeout=WAIT_S).sum() == 500_000
