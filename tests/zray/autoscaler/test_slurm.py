"""The Slurm provider, against the recorded output of Slurm 22.05.8."""

import os
import shlex

import pytest

from tests.deploy.fakes import check_command_line, new_play
from tests.waiting import wait_until
from zray.autoscaler.config import parse_type
from zray.autoscaler.launcher import Failed, Launcher, Queued, Stopped
from zray.autoscaler.ledger import LaunchRecord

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
