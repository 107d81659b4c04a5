"""Runs the Slurm script and the Slurm provider on a real Slurm.

These tests need --long, root, and Debian's packages slurmctld, slurmd, slurm-client and munge.
"""

import json
import tempfile
from pathlib import Path

import pytest

from tests.deploy.fakes import DEPLOY
from tests.deploy.slurm_cluster import SlurmCluster, is_available
from tests.waiting import wait_until

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(300),
    pytest.mark.skipif(not is_available(), reason="Slurm is not installed, or this is not root"),
]

OFFERS = """
import json, os, time, zray
zray.init("auto")
while len(zray.nodes()) < 2:
    time.sleep(0.1)

def offer(node):
    total = node["Resources"]
    here = zray.util.scheduling_strategies.NodeAffinitySchedulingStrategy(node["NodeID"], False)
    look = zray.remote(lambda: int(os.getenv("SLURM_GPUS_ON_NODE", 0)))
    gpus = zray.get(look.options(scheduling_strategy=here).remote())
    return total["CPU"], gpus, (total["memory"] + total["object_store_memory"]) // 2**20

with open("offers", "w") as file:
    json.dump(sorted(offer(each) for each in zray.nodes() if each["Resources"].get("CPU")), file)
"""
SURVIVES = """
import os, pathlib, time, zray
zray.init()
pathlib.Path("started").touch()
while not os.path.exists("continue"):
    time.sleep(0.1)
while sum(each["Alive"] for each in zray.nodes()) > 2:
    time.sleep(0.1)

@zray.remote(num_cpus=1)
class Host:
    def name(self):
        return os.environ["SLURMD_NODENAME"]

hosts = [Host.remote() for _ in range(2)]
print("ran on", *sorted(zray.get([each.name.remote() for each in hosts], timeout=30)))
"""


@pytest.fixture
def slurm():
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:  # Sockets need a short path.
        cluster = SlurmCluster(Path(folder))
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.close()
            for each in (*Path(folder).glob("*.out"), *Path(folder).glob("*ler.log")):
                print(each.name, each.read_text()[-3000:])


def submit(slurm, program, options):
    (slurm.folder / "program.py").write_text(program)
    words = ["--parsable", *options.split(), DEPLOY / "slurm.sh", "program.py"]
    return slurm.run("sbatch", *words).split()[-1]


def submit_and_wait_for_start(slurm, options):
    job = submit(slurm, SURVIVES, options)
    wait_until((slurm.folder / "started").exists, 90)
    return job


def check_clean_end(slurm, job, nodes, state="COMPLETED"):
    wait_until(lambda: not slurm.run("squeue", "--noheader"), 100)
    assert slurm.job(job)["JobState"] == state
    assert not list(slurm.folder.glob(".zray-keys.*"))
    for node in nodes:
        assert not [each for each in (slurm.folder / node).glob("zray-*") if each.is_dir()]
        wait_until(lambda node=node: len(slurm.processes(node)) == 3)  # unshare, bash and slurmd.


@pytest.mark.parametrize("is_noticed", [True, False])
def test_a_job_survives_a_failed_node_and_ends_cleanly(slurm, is_noticed):
    job = submit_and_wait_for_start(slurm, "-N3")
    slurm.crash("n2")
    if is_noticed:
        wait_until(lambda: "down" in slurm.run("sinfo", "-h", "-n", "n2", "-o", "%t"), 90)
    (slurm.folder / "continue").touch()
    check_clean_end(slurm, job, ["n1", "n3"])
    assert slurm.job(job)["Restarts"] == "0"
    assert "ran on n1 n3" in (slurm.folder / f"slurm-{job}.out").read_text()


def test_a_job_whose_head_has_failed_is_requeued(slurm):
    job = submit_and_wait_for_start(slurm, "-N2")
    slurm.crash("n1")
    wait_until(lambda: slurm.job(job)["JobState"] == "PENDING", 100)
    (slurm.folder / "continue").touch()
    slurm.run("scontrol", "update", f"JobId={job}", "StartTime=now")
    check_clean_end(slurm, job, ["n2", "n3"])
    assert "ran on n2 n3" in (slurm.folder / f"slurm-{job}.out").read_text()


def test_a_job_whose_head_has_failed_ends_if_it_may_not_be_requeued(slurm):
    job = submit_and_wait_for_start(slurm, "-N2 --no-requeue")
    slurm.crash("n1")
    check_clean_end(slurm, job, ["n2"], "CANCELLED")


def test_a_cancelled_job_ends_cleanly(slurm):
    job = submit_and_wait_for_start(slurm, "-N2")
    slurm.run("scancel", job)
    check_clean_end(slurm, job, ["n1", "n2"], "CANCELLED")


SCRIPT_OFFERS = {
    "--mem 3G": [[1, 0, 3072]] * 2,
    "-c2 --mem-per-cpu 700": [[2, 0, 1400]] * 2,
    "-Ga100:3 --mem-per-gpu 1G --cpus-per-gpu 1": [[1, 1, 1024], [2, 2, 2048]],
    "--ntasks-per-node 2 --gpus-per-task 1": [[2, 2, 2000]] * 2,
    "--gpus-per-node 2 --ntasks-per-gpu 1": [[2, 2, 2000]] * 2,
}
"""The CPUs, GPUs and MiB of each node."""


@pytest.mark.parametrize("options", SCRIPT_OFFERS)
def test_each_node_of_the_script_offers_its_allocation(slurm, options):
    check_clean_end(slurm, submit(slurm, OFFERS, options), ["n1", "n2"])
    assert json.loads((slurm.folder / "offers").read_text()) == SCRIPT_OFFERS[options]


@pytest.mark.parametrize(
    ("variables", "options", "allocated", "offer"),
    [
        ("SLURM_MEM_PER_GPU=1", "--cpus-per-g=2", "cpu=2,mem=3994M", [2, 1, 3993]),
        ("", "-Qc1 -G1 --mem-per-g 2G", "cpu=1,mem=2G", [1, 1, 2048]),
        ("SBATCH_MEM_PER_CPU=700 SBATCH_CPUS_PER_GPU=3", "", "cpu=3,mem=2100M", [2, 1, 2100]),
        ("", "--ntasks-per-gpu 2 --mem 5G", "cpu=2,mem=5G", [2, 1, 3993]),
    ],
)
def test_a_node_of_the_provider_fits_its_job(slurm, variables, options, allocated, offer):
    slurm.run("zray-node", "start", "--head", "--host", "127.0.0.10", "--num-cpus", "0")
    node_type = "--provider slurm --min 1 --max 1 --num-cpus 2 --num-gpus 1 --memory 3GiB"
    command = f"env {variables} zray-node autoscale {node_type} -- {options}"
    autoscaler = slurm.spawn("autoscaler", *command.split())
    (slurm.folder / "program.py").write_text(OFFERS)
    slurm.run("zray-node", "run", "program.py")
    assert slurm.job("1")["TRES"].startswith(allocated)
    assert json.loads((slurm.folder / "offers").read_text()) == [offer]
    slurm.processes("autoscaler")[0].terminate()
    assert autoscaler.wait(60) == 0
    # The node may still have been in use. The next autoscaler then adopts and releases it.
    slurm.spawn("autoscaler", *command.replace("--min 1", "--idle 0").split())
    wait_until(lambda: not slurm.run("squeue", "--noheader"), 60)
