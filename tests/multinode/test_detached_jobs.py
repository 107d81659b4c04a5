"""`zray-node run --detach`, `logs --job`, `wait` and `cancel`, and the list of jobs."""

import json
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import psutil
import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.compat.test_runtime_env import make_wheel
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.util import state

pytestmark = pytest.mark.timeout(180)
WAIT_S = 60
FOREVER = """
import signal, subprocess, zray
zray.init()
print("child", subprocess.Popen(["sleep", "600"]).pid)
signal.pause()
"""


def detach(place, text, *options, arguments=()):
    """Submit a program, and delete its directory, as a closed laptop would."""
    folder = place.program(text, "main.py", "laptop").parent
    command = [*COMMAND, "run", "--detach", *options, "main.py", *arguments]
    done = subprocess.run(command, cwd=folder, env=place.env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    shutil.rmtree(folder)
    return done.stdout.strip()


def logged(place, job, pattern, *options):
    def search():
        return re.search(pattern, place.run("logs", "--job", job, *options).stdout)

    return wait_until(search, WAIT_S, what=pattern)


def listed(place, *options):
    jobs = json.loads(place.run("status", "--json", *options).stdout)["jobs"]
    return {job["job_id"]: (job["state"], job["exit_code"]) for job in jobs}


def client_options(place, cluster):
    place.run("keys", "issue", "me", "--role", "client", "--dir", cluster.keys).check_returncode()
    return "--address", f"zray://{cluster.nodes[0].address}", "--keys", str(place.folder / "me")


def test_a_job_runs_from_its_uploaded_files_and_reports_to_a_client(cluster, place):
    head = cluster.add_node(resources={"a": 1})
    cluster.add_node(resources={"b": 1})
    remote = client_options(place, cluster)
    place.program("def read(): print(open('data').read()); return __file__", "library.py", "laptop")
    place.program("payload", "data", "laptop")
    text = """
    import sys, library, zray
    zray.init("auto")
    copies = zray.get([zray.remote(resources={n: 1})(library.read).remote() for n in "ab"])
    assert len(set(copies)) == 2, "each node has its own copy"
    print(sys.argv[1:], file=sys.stderr)
    open("weights", "w").write("trained")
    sys.exit(3)
    """
    job = detach(place, text, *remote, arguments=["--dir", "a b"])
    output = place.run("logs", "--job", job[:6], "--follow", *remote).stdout
    assert "payload" in output
    assert "['--dir', 'a b']" in output
    kept = Path(re.search(r"has written are in [^:]+:(.*)", output)[1])
    assert {path.name: path.read_text() for path in kept.iterdir()} == {"weights": "trained"}
    assert place.run("wait", job, *remote).returncode == 3
    assert place.run("cancel", job, *remote).returncode == 0
    assert listed(place, "--dir", head.directory) == {job: ("failed", 3)}
    assert re.search(rf"{job} +failed +3 ", place.run("status", "--dir", head.directory).stdout)
    assert place.run("status", "--check", "--dir", head.directory).returncode == 0
    with zray.init(cluster.address):
        assert state.get_job(job)["is_detached"]
        assert len(state.list_jobs(filters=[("parent_job_id", "=", job)])) == 2
        counts = zray.state.ask("summary", of="jobs")["counts"]
        assert counts == [[["FAILED"], 1], [["RUNNING"], 1]]


@pytest.mark.long
def test_cancel_ends_the_driver_and_its_children_on_a_standalone_node(place):
    place.start()
    job = detach(place, FOREVER, "--retries", "3")
    child = psutil.Process(int(logged(place, job, r"child (\d+)")[1]))
    assert place.run("wait", job, "--timeout", "0").returncode == 124
    assert json.loads(place.run("cancel", job, "--json").stdout)["attempts"] == 1
    wait_until(lambda: not child.is_running())
    assert place.run("wait", job).returncode == 143
    interrupted = detach(place, FOREVER)
    logged(place, interrupted, "child")
    place.run("stop")
    place.start()
    assert listed(place) == {job: ("stopped", 143), interrupted: ("failed", None)}
    assert "child" in place.run("logs", "--job", job).stdout


@pytest.mark.long
def test_the_driver_and_its_tasks_get_the_runtime_env_attached_and_detached(place):
    place.env["XDG_CACHE_HOME"] = str(place.folder / "cache")
    place.start()
    text = """
    import os, zray
    def read():
        import helper, packaged
        return os.environ["A"], os.environ["B"], helper.VALUE, packaged.VALUE, open("data").read()
    zray.init(runtime_env={"env_vars": {"B": "init"}})
    print(*read(), "|", *zray.get(zray.remote(read).remote()))
    """
    place.program(text, "main.py", "project")
    place.program("payload", "data", "project")
    place.program("VALUE = 2", "helper.py", "modules")
    wheel = Path(make_wheel(place.folder, "packaged")).name
    pip = {"packages": [f"./{wheel}"], "pip_install_options": ["--no-index"]}
    env = {"env_vars": {"A": "json", "B": "json"}, "py_modules": ["modules/helper.py"], "pip": pip}
    options = ["--runtime-env", json.dumps(env), "--env", "A=flag", "--working-dir", "project"]
    expected = "flag json 2 1 payload | flag init 2 1 payload"
    done = place.run("run", *options, "main.py", timeout_s=WAIT_S)
    assert expected in done.stdout, done.stderr
    done = place.run("run", "--detach", *options, "main.py", timeout_s=WAIT_S)
    assert done.returncode == 0, done.stderr
    assert expected in place.run("logs", "--job", done.stdout.strip(), "--follow").stdout


TRAINING = """
import signal, sys, zray

@zray.remote(recovery="replay", name="learner", durable=sys.argv[1])
class Learner:
    steps = 0
    def train(self, steps):
        self.steps += steps
        return self.steps

learner = Learner.remote()
step = zray.get(learner.train.remote(5))
print("step", step)
if step == 5:
    signal.pause()
"""


@pytest.mark.parametrize(
    "number", sweep([signal.SIGKILL, signal.SIGTERM], in_ci=1), ids=lambda each: each.name
)
def test_a_job_is_retried_after_the_loss_of_its_node_and_resumes(cluster, place, number):
    head, victim = ("--dir", cluster.add_node().directory), cluster.add_node()
    there, journal = ("--dir", victim.directory), str(place.folder / "journal")
    retried = detach(place, TRAINING, *there, "--retries", "1", arguments=[journal])
    lost = detach(place, FOREVER, *there)
    logged(place, retried, "step 5", *head)
    child = psutil.Process(int(logged(place, lost, r"child (\d+)", *head)[1]))
    os.kill(victim.pid, number)
    code = place.run("wait", retried, *head, timeout_s=WAIT_S).returncode
    output = place.run("logs", "--job", retried, *head).stdout
    assert code == 0, output
    assert re.fullmatch(r"step 5\n.*attempt 2 .*step 10\n", output, re.DOTALL)
    waited = place.run("wait", lost, *head, timeout_s=WAIT_S)
    assert waited.returncode == 1
    assert f"lost with node {victim.node_id}" in waited.stdout
    assert listed(place, *head) == {retried: ("succeeded", 0), lost: ("failed", None)}
    wait_until(lambda: not child.is_running())


@pytest.mark.quick
def test_a_remote_driver_is_listed_by_its_exit_code(cluster, place):
    head = ("--dir", cluster.add_node().directory)
    remote = client_options(place, cluster)
    script = place.program("import sys, zray; zray.init(); exec(sys.argv[1])")
    for end in ("zray.shutdown()", "pass", "1 / 0", "sys.exit(3)"):
        command = [*COMMAND, "run", *remote, str(script), end]
        place.children.append(subprocess.Popen(command, env=place.env, stderr=subprocess.DEVNULL))
    # The drivers are not reaped yet, so a kernel before 6.15 shows their status too.
    expected = {("succeeded", None), ("succeeded", 0), ("failed", 1), ("failed", 3)}
    wait_until(lambda: set(listed(place, *head).values()) == expected, WAIT_S)
    place.await_no_process()


def test_bad_requests_say_what_to_change(place):
    place.start()
    place.program("", "ignored.py")
    place.program("*", ".gitignore")
    for command, message in {
        "run --detach ignored.py": "excluded by .gitignore",
        "run --detach missing.py": "there is no script",
        "run --retries 1 ignored.py": "needs --detach",
        "run --detach --embedded ignored.py": "exclude each other",
        "wait 0123": "there is no detached job",
    }.items():
        done = place.run(*command.split())
        assert (done.returncode, message in done.stderr) == (2, True), done.stderr


@pytest.mark.long
def test_each_restart_of_a_standalone_node_uses_one_retry(place):
    place.start()
    job = detach(place, FOREVER, "--retries", "1")
    logged(place, job, "child")
    place.run("stop")
    place.start()
    assert listed(place) == {job: ("running", None)}
    logged(place, job, "attempt 2 .*\nchild")
    place.run("stop")
    place.start()
    assert listed(place) == {job: ("failed", None)}
