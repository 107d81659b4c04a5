"""Tests the Slurm script against fake srun and scontrol commands."""

import os
import re
import shlex
import signal
import subprocess

import pytest

from tests.deploy.fakes import DEPLOY, RUN_TIMEOUT_S, Play, check_command_line
from tests.waiting import wait_until

pytestmark = pytest.mark.slow

SCRIPT = DEPLOY / "slurm.sh"
# Like the real srun, this starts one process per host in parallel.
SRUN = r"""
printf 'srun %s\n' "$*" >>"$PLAY/log"
hosts=""
tasks=${SLURM_NTASKS:-}
while :; do
  case "$1" in
    --nodelist=*) hosts=${1#*=}; shift ;;
    --nodes=*) nodes=${1#*=}; shift ;;
    --ntasks=*) tasks=${1#*=}; shift ;;
    -*) shift ;;
    *) break ;;
  esac
done
count=$(tr , '\n' <<<"$hosts" | wc -l)
[ "$count" -eq "$nodes" ] || { echo "srun: $nodes nodes, and $count in the list" >&2; exit 1; }
# As in Slurm 22.05, the job's number of tasks overrides --ntasks-per-node.
[ "${tasks:-$nodes}" -eq "$nodes" ] || { echo "srun: $tasks tasks on $nodes nodes" >&2; exit 1; }
for host in ${hosts//,/ }; do
  [ ! -e "$PLAY/failed-$host" ] || { echo "srun: Required node not available" >&2; exit 1; }
done
[ -z "${SLURM_GPUS:-}" ] || { echo "srun: Invalid generic resource specification" >&2; exit 1; }
pids=""
for host in ${hosts//,/ }; do
  HOST=$host SLURMD_NODENAME=$host "$@" &
  pids="$pids $!"
done
status=0
for pid in $pids; do wait "$pid" || status=$?; done
exit $status
"""
SCONTROL = r"""
[ "$1 $2" != "show hostnames" ] || exec tr , '\n' <<<"$3"
echo "   NumNodes=3 NumCPUs=5 JOB_GRES=gpu:a100:5
     Nodes=a1,b2 CPU_IDs=0-1 Mem=2048 GRES=gpu:a100:2(IDX:0,2)
     Nodes=c3 CPU_IDs=0 Mem=1024 GRES=gpu:a100:1(IDX:0)"
"""


@pytest.fixture
def slurm(play: Play) -> Play:
    """Return a Play with fake Slurm commands."""
    play.command("srun", SRUN)
    play.command("scontrol", SCONTROL)
    return play


def job(play: Play, hosts: str, **more: str) -> dict[str, str]:
    """Return the environment that Slurm gives a job script, which runs on the first host."""
    return {
        "SLURM_JOB_ID": "70001",
        "SLURM_JOB_NODELIST": hosts,
        "SLURM_NTASKS": str(len(hosts.split(","))),
        "SLURM_SUBMIT_DIR": str(play.folder / "home"),
        "HOST": hosts.split(",")[0],
        **more,
    }


def test_the_others_join_the_head_before_the_program_runs_and_all_stop_after_it(slurm):
    done = slurm.run(SCRIPT, "program.py", "--epochs", "3", **job(slurm, "a1,b2,c3"))
    assert done.returncode == 0, done.stderr
    assert done.stdout == "done\n"
    words = [line.split() for line in slurm.told("")]
    order = [(line[0], line[2]) for line in words if line[2] not in ("status", "keygen")]
    assert order[0] == ("a1", "start")
    assert sorted(order[1:3]) == [("b2", "start"), ("c3", "start")]
    assert order[3] == ("a1", "run")
    assert sorted(order[4:]) == [("a1", "stop"), ("b2", "stop"), ("c3", "stop")]
    assert slurm.nodes == []


def test_every_node_advertises_its_own_name_and_uses_the_same_ports_and_keys(slurm):
    slurm.run(SCRIPT, "program.py", **job(slurm, "a1,b2"))
    head, member = (line.split()[3:] for line in slurm.told("start"))

    def value(words: list[str], option: str) -> str:
        return words[words.index(option) + 1]

    assert "--head" in head
    assert "--join" not in head
    assert value(member, "--join") == f"a1:{value(head, '--port')}"
    assert [value(words, "--advertise") for words in (head, member)] == ["a1", "b2"]
    for option in ("--port", "--keys", "--dir"):
        assert value(head, option) == value(member, option)
    (made,) = slurm.told("keygen")
    assert made.split()[-1] == value(head, "--keys")


def test_each_host_gets_one_node_regardless_of_the_jobs_task_count(slurm):
    done = slurm.run(SCRIPT, "program.py", **job(slurm, "a1,b2", SLURM_NTASKS="8"))
    assert done.returncode == 0, done.stderr
    assert len(slurm.told("start")) == 2
    # sbatch refuses --ntasks above the number of nodes if the script limits the tasks per node.
    assert "#SBATCH --ntasks" not in SCRIPT.read_text()


def test_the_job_ends_cleanly_although_the_step_of_a_failed_host_hangs(slurm):
    text = SCRIPT.read_text()
    assert "\n#SBATCH --no-kill\n" in text
    script = slurm.folder / "slurm.sh"
    script.write_text(re.sub(r"STOP_TIMEOUT_S=\d+", "STOP_TIMEOUT_S=3", text))
    variables = job(slurm, "a1,b2,c3", PROGRAM='touch "$PLAY/failed-b2"')
    try:
        # The task on the failed host lives on here, and must not hold this test's pipes.
        done = slurm.run("bash", "-c", f"bash {script} program.py &>/dev/null", **variables)
        assert done.returncode == 0
        wait_until(lambda: slurm.nodes == ["b2"])
    finally:
        (slurm.folder / "nodes" / "b2").unlink()
    assert list((slurm.folder / "home").iterdir()) == []


def test_a_member_cancels_the_job_only_after_slurm_has_removed_the_head(slurm):
    script = slurm.folder / "slurm.sh"
    script.write_text(re.sub(r"WATCH_INTERVAL_S=\d+", "WATCH_INTERVAL_S=1", SCRIPT.read_text()))
    hosts = 'if mkdir "$PLAY/asked"; then echo 70001 a1,b2; else echo 70001 b2; fi'
    slurm.command("squeue", f'{hosts} | tee -a "$PLAY/seen"')
    slurm.command("scontrol", f'[ "$1" != requeue ]\n{SCONTROL}')
    slurm.command("scancel", 'echo scancel "$@" >>"$PLAY/seen"')
    program = 'until grep -qs scancel "$PLAY/seen"; do sleep 0.1; done; head -3 "$PLAY/seen"'
    done = slurm.run("bash", script, "program.py", **job(slurm, "a1,b2", PROGRAM=program))
    assert done.stdout.splitlines() == ["70001 a1,b2", "70001 b2", "scancel 70001"]


def test_each_step_asks_for_its_hosts_share_of_the_jobs_gpus(slurm):
    done = slurm.run(SCRIPT, "program.py", **job(slurm, "a1,b2,c3", SLURM_GPUS="a100:5"))
    assert done.returncode == 0, done.stderr
    shares = dict(re.findall(r"--nodelist=(\S+) .*--gpus=(\S+)", "\n".join(slurm.log)))
    assert shares == {"a1": "2", "b2": "2", "c3": "1"}


@pytest.mark.quick
def test_a_job_with_one_host_works(slurm):
    done = slurm.run(SCRIPT, "program.py", **job(slurm, "a1"))
    assert done.returncode == 0, done.stderr
    assert len(slurm.told("start")) == 1


def test_the_job_exits_with_the_programs_exit_code(slurm):
    done = slurm.run(SCRIPT, "program.py", **job(slurm, "a1,b2", PROGRAM="exit 7"))
    assert done.returncode == 7
    assert slurm.nodes == []


def test_the_keys_are_private_while_the_job_runs_and_gone_after_it(slurm):
    look = 'stat -c %a "$HOME"/.zray-keys.* "$HOME"/.zray-keys.*/keys.json'
    done = slurm.run(SCRIPT, "program.py", **job(slurm, "a1", PROGRAM=look))
    assert done.stdout.split() == ["700", "600"]
    assert list((slurm.folder / "home").iterdir()) == []


def test_a_node_that_does_not_start_ends_the_job_at_once(slurm):
    body = (slurm.folder / "bin" / "zray-node").read_text(encoding="utf-8")
    broken = body.replace("start)\n", 'start)\n    [ "$me" != b2 ] || exit 1\n')
    (slurm.folder / "bin" / "zray-node").write_text(broken, encoding="utf-8")
    done = slurm.run(SCRIPT, "program.py", **job(slurm, "a1,b2"))
    assert done.returncode != 0
    assert "did not start" in done.stderr
    assert slurm.told("run") == []
    assert slurm.nodes == []


def test_sigterm_at_the_time_limit_stops_the_program_and_the_nodes(slurm):
    process = subprocess.Popen(
        [str(SCRIPT), "program.py"],
        env=slurm.environment(**job(slurm, "a1,b2", PROGRAM='touch "$PLAY/runs"; exec sleep 60')),
        cwd=slurm.folder / "home",
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        wait_until((slurm.folder / "runs").exists, RUN_TIMEOUT_S, what="the program")
        process.send_signal(signal.SIGTERM)
        assert process.wait(RUN_TIMEOUT_S) == 143
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    assert slurm.nodes == []
    assert list((slurm.folder / "home").iterdir()) == []
    with pytest.raises(ProcessLookupError):
        os.killpg(process.pid, 0)  # No process of the job remains.


def test_two_jobs_on_one_host_use_different_ports(slurm):
    for number in ("70001", "70002"):
        slurm.run(SCRIPT, "program.py", **job(slurm, "a1") | {"SLURM_JOB_ID": number})
    ports = [word for line in slurm.told("start") for word in line.split() if word.isdigit()]
    assert len(set(ports)) == 2
    assert all(1024 < int(port) < 32768 for port in ports)


def test_the_script_prints_its_usage_without_a_program(slurm):
    done = slurm.run(SCRIPT)
    assert done.returncode == 2
    assert "sbatch --nodes" in done.stderr
    assert slurm.log == []


def test_every_command_line_is_valid_for_zray_node(slurm):
    slurm.run(SCRIPT, "program.py", "--epochs", "3", **job(slurm, "a1,b2"))
    for line in slurm.told(""):
        check_command_line(shlex.split(line)[1:])
