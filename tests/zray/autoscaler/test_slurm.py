"""The Slurm provider, against the recorded output of Slurm 22.05.8."""

import os
import shlex

import pytest

from tests.deploy.fakes import check_command_line, new_play
from tests.waiting import wait_until
from zray.autoscaler import sbatch_options
from zray.autoscaler.config import parse_type
from zray.autoscaler.launcher import Failed, Launcher, Queued, Stopped
from zray.autoscaler.ledger import LaunchRecord
from zray.errors import OptionError
from zray.host.resources import node_resources
from zray.host.slurm_allocation import Allocation
from zray.protocol.units import to_units

SQUEUE = """\
zray-d44eac892a|4|PENDING|Resources
zray-21f11896b1|1|RUNNING|None
zray-26f69c36de|2|RUNNING|None
"""
BAD_PARTITION = """\
sbatch: error: invalid partition specified: nope
sbatch: error: Batch job submission failed: Invalid partition name specified
"""
NO_CONTROLLER = "slurm_load_jobs error: Unable to contact slurm controller (connect failure)"


@pytest.fixture
def play(tmp_path, monkeypatch):
    made = new_play(tmp_path)
    for name, value in made.environment(SQUEUE_PARTITION="other", ZRAY_PORT="6380").items():
        monkeypatch.setenv(name, value)
    for name in ("sbatch", "squeue", "scancel"):
        reply(made, name)
    return made


@pytest.fixture
def launcher():
    made = Launcher(None)
    yield made
    made.close()


def reply(play, command, output="", code=0):
    body = f'echo {command} "$@" ${{SQUEUE_PARTITION-}} ${{ZRAY_PORT-}} >>"$PLAY/log"\n'
    body += f'cat >>"$PLAY/log"; printf %s {shlex.quote(output)} >&{1 + code}; exit {code}'
    play.command(command, body)


def record(play, name):
    return LaunchRecord(name, "default", "slurm", str(play.folder / name), [])


def start(launcher, play, **keys):
    config = parse_type("default", {"provider": "slurm", "max": 1, **keys}, "test")
    launcher.start(record(play, "zray-1"), config, "127.0.0.1:6380")


def results(launcher):
    return wait_until(lambda: [each for each in launcher.events() if each != Queued("zray-1", "")])


def test_a_launch_is_one_named_job_that_gets_a_signal_before_its_time_limit(launcher, play):
    start(launcher, play, num_cpus=32, num_gpus=2, drain_s=100, args=["--time", "2:00:00"])
    wait_until(lambda: play.log)
    launcher.stop(record(play, "zray-1"))
    assert results(launcher) == [Stopped("zray-1", "")]
    sbatch, _shebang, script, scancel = play.log
    assert sbatch == (
        "sbatch --cpus-per-task=32 --signal=B:TERM@105 --gres=gpu:2 --time 2:00:00 --nodes=1"
        f" --ntasks=1 --no-requeue --job-name=zray-1 --output={play.folder}/zray-1/output"
    )
    words = shlex.split(script)
    assert words[0] == "exec", "the signal must reach the node"
    check_command_line(["zray-node", *words[words.index("start") :]])
    assert scancel == f"scancel --user={os.getuid()} --name=zray-1"
    assert not (play.folder / "zray-1").exists()


def test_a_refused_job_fails_with_the_error_of_sbatch(launcher, play):
    reply(play, "sbatch", BAD_PARTITION, 1)
    start(launcher, play)
    assert results(launcher) == [Failed("zray-1", " ".join(BAD_PARTITION.split()))]


def test_a_job_that_has_left_the_queue_fails_with_its_output(launcher, play):
    reply(play, "squeue", SQUEUE)
    (play.folder / "gone").mkdir()
    (play.folder / "gone" / "output").write_text("No module named zray\n")
    launcher.poll(
        [record(play, name) for name in ("zray-d44eac892a", "zray-21f11896b1", "gone")], 0
    )
    assert results(launcher) == [
        Queued("zray-d44eac892a", "Slurm job 4 is PENDING (Resources)"),
        Failed("gone", "it ended before it joined: No module named zray"),
    ]


def test_an_outage_of_the_controller_fails_no_job(launcher, play):
    reply(play, "squeue", NO_CONTROLLER, 1)
    launcher.poll([record(play, "zray-1")], 0)
    assert results(launcher) == [Queued("zray-1", NO_CONTROLLER)]


MIB = 2**20
NODE = {"num_cpus": 2, "num_gpus": 1, "memory": 1000 * MIB, "drain_s": 5}
REQUESTS = {
    **{"cpus": "--cpus-per-task=2", "gpus": "--gres=gpu:1", "memory": "--mem=1300M"},
    **{"signal": "--signal=B:TERM@10", "tasks": "--ntasks=1"},
}


@pytest.mark.parametrize(
    ("args", "variable", "left_out"),
    [
        ("--mem-bind=local --gres-flags enforce-binding -pcpu --comment -c -J -G", "", ""),
        ("--cpus-per-gpu=2 --mem 3G", "", "cpus memory"),
        ("--exclusive --cpus-per-g 2 --mem-per-c=1G", "", "cpus memory"),
        ("-k -Qc4 -G a100:1", "", "cpus gpus"),
        ("--gres=tmp:1,gpu:a100:1 --sig USR1", "", "gpus signal"),
        ("--ntasks-per-gpu=2", "", "cpus tasks"),
        ("", "SBATCH_MEM_PER_NODE", "memory"),
        ("--mem-per-gpu=1G", "SBATCH_CPUS_PER_GPU", "cpus memory"),
        ("", "SBATCH_GPUS_PER_NODE", "gpus"),
    ],
)
def test_zray_requests_only_what_the_user_has_not(args, variable, left_out):
    options = sbatch_options.for_node(NODE, args.split(), {variable: "1"})
    assert args in " ".join(options)
    assert [name for name, each in REQUESTS.items() if each not in options] == left_out.split()


def test_the_gpus_are_added_to_the_users_other_generic_resources():
    options = sbatch_options.for_node(NODE, ["--gres", "tmp:9"], {})
    assert sbatch_options.parse(options, {})["gres"] == "tmp:9,gpu:1"


@pytest.mark.parametrize("args", ["--arr=1-3", "-QW", "--wrap true"])
def test_options_that_do_not_queue_one_node_are_refused(launcher, play, args):
    with pytest.raises(OptionError, match="must queue one node"):
        start(launcher, play, args=args)


@pytest.mark.parametrize("args", ["-Ma,b", "--cluster a,b", "--clusters=all", ""])
def test_squeue_and_scancel_reach_the_clusters_of_the_job(launcher, play, monkeypatch, args):
    monkeypatch.setenv("SBATCH_CLUSTERS", "other" if args else "a,b")
    config = parse_type("default", {"provider": "slurm", "max": 1, "args": args}, "test")
    launch = record(play, "zray-d44eac892a")._replace(stop_command=config.stop)
    reply(play, "squeue", f"CLUSTER: a\nCLUSTER: b\n{SQUEUE}")
    launcher.poll([launch], 0)
    assert results(launcher) == [Queued(launch.name, "Slurm job 4 is PENDING (Resources)")]
    assert f" --clusters={'all' if 'all' in args else 'a,b'} " in play.log[0]
    reply(play, "squeue", "a  \nb  \n")
    reply(play, "scancel", NO_CONTROLLER, 1)
    launcher.stop(launch)
    assert results(launcher) == [Stopped(launch.name, NO_CONTROLLER)]
    assert sorted(line.split()[2] for line in play.log[-2:]) == ["--clusters=a", "--clusters=b"]


@pytest.mark.parametrize(("unit", "mebibytes"), [("NODE", 300), ("CPU", 300), ("GPU", 150)])
def test_a_node_detects_its_allocation_without_cgroups(unit, mebibytes):
    environ = {"SLURM_CPUS_ON_NODE": "1", "SLURM_GPUS_ON_NODE": "2"}
    environ[f"SLURM_MEM_PER_{unit}"] = str(mebibytes)
    found = node_resources(num_gpus=0, object_store_bytes=100 * MIB, environ=environ)
    assert found.total == {"CPU": to_units(1), "memory": to_units(200 * MIB)}


def test_a_launched_node_offers_its_type_but_no_more_than_its_allocation():
    assert Allocation.of({"SLURM_MEM_PER_NODE": "0"}).fit(NODE) == NODE
    assert Allocation(8, 2, 1300 * MIB).fit(NODE) == NODE | {"object_store_memory": 300 * MIB}
    lowered = {"num_cpus": 1, "memory": 350 * MIB, "object_store_memory": 150 * MIB}
    assert Allocation(1, 1, 500 * MIB).fit(NODE | {"num_gpus": 2}) == NODE | lowered
