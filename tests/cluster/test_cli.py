"""Tests the output, exit codes and files of the zray-node commands."""

import json
import os
import signal
import subprocess

import psutil
import pytest

from tests.cluster.nodes import COMMAND, Place, line_of
from tests.waiting import wait_until

# -- without a node ------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "command", ["start", "status", "stop", "keygen", "run", "logs", "doctor", "bench"]
)
def test_the_help_of_every_command_has_examples(place: Place, command: str) -> None:
    done = place.run(command, "--help")
    assert done.returncode == 0
    assert "Examples" in done.stdout
    assert f"zray-node {command}" in done.stdout


def test_help_lists_the_exit_codes_and_version_prints_the_version(place: Place) -> None:
    import zray

    done = place.run("--help")
    assert all(text in done.stdout for text in ("Exit codes", "3 no node is running"))
    assert place.run("--version").stdout == f"zray-node {zray.__version__}\n"


def test_the_shell_completes_commands_and_options(place: Place) -> None:
    env = {"_ZRAY_NODE_COMPLETE": "complete_bash", "COMP_CWORD": "1", "COMP_WORDS": "zray-node st"}
    done = subprocess.run(
        COMMAND,
        text=True,
        capture_output=True,
        env={**place.env, **env},
        check=False,
        timeout=20,
    )
    assert set(done.stdout.split()) == {"start", "state", "status", "stop"}, done.stderr


def test_without_a_node_status_says_how_to_start_one(place: Place) -> None:
    done = place.run("status")
    assert done.returncode == 3
    assert "zray-node start" in done.stderr
    assert "Traceback" not in done.stderr
    told = place.run("status", "--json")
    assert told.returncode == 3
    assert json.loads(told.stdout)["type"] == "NoNodeError"


def test_stop_without_a_node_succeeds(place: Place) -> None:
    done = place.run("stop", "--json")
    assert done.returncode == 0
    assert json.loads(done.stdout)["stopped"] is False


@pytest.mark.parametrize(
    ("arguments", "env", "said"),
    [
        (["start", "--num-cpu", "2"], {}, "--num-cpus"),
        (["start", "--resources", "{"], {}, "JSON"),
        (["start", "--object-store-memory", "many"], {}, "4GiB"),
        (["start"], {"ZRAY_NUM_CPU": "2"}, "ZRAY_NUM_CPUS"),
        (["run", "missing.py"], {}, "missing.py"),
        (["stat"], {}, "status"),
    ],
)
def test_wrong_usage_is_exit_code_2_with_a_hint(
    place: Place, arguments: list[str], env: dict[str, str], said: str
) -> None:
    done = place.run(*arguments, env=env)
    assert done.returncode == 2, done.stdout + done.stderr
    assert said in done.stderr
    assert "Traceback" not in done.stderr
    assert not place.processes()


def test_a_directory_too_long_for_sockets_is_refused(place: Place) -> None:
    done = place.run("start", "--dir", str(place.folder / ("d" * 100)))
    assert done.returncode == 1
    assert "too long" in done.stderr


def test_a_directory_open_to_others_is_refused(place: Place) -> None:
    place.node.mkdir()
    place.node.chmod(0o777)
    done = place.run("start", "--dir", str(place.node))
    assert done.returncode == 1
    assert "chmod 700" in done.stderr


# -- with a node ---------------------------------------------------------------------------------


@pytest.mark.quick
def test_a_node_outlives_the_command_and_is_found_by_address_auto(place: Place) -> None:
    done = place.run(
        "start", "--dir", str(place.node), "--num-cpus", "1", "--resources", '{"license": 2}'
    )
    assert done.returncode == 0, done.stderr
    assert str(place.node) in done.stdout
    assert 'address="auto"' in done.stdout
    context = place.folder / f"zray-node-{os.getuid()}.json"
    assert context.stat().st_mode & 0o777 == 0o600
    assert place.node.stat().st_mode & 0o777 == 0o700
    program = """
    import zray
    with zray.init("auto") as context:
        print(context.address, context.resources["CPU"], context.resources["license"])
    """
    out = place.drive(program, env={"ZRAY_ADDRESS": ""})
    assert out.split() == [str(place.node), "1.0", "2.0"]
    assert place.run("stop").returncode == 0
    place.await_no_process()
    assert not context.exists()
    gone = place.launch(program, env={"ZRAY_ADDRESS": ""})
    _out, err = gone.communicate(timeout=20)
    assert "NodeStartError: address 'auto'" in err


def test_a_second_start_in_one_directory_fails_and_reports_the_running_pid(place: Place) -> None:
    pid = place.start()["pid"]
    done = place.run("start", "--dir", str(place.node))
    assert done.returncode == 1
    assert f"pid {pid}" in done.stderr
    assert place.ask()["pid"] == pid
    other = place.run("start", "--dir", str(place.folder / "other"), "--num-cpus", "1", "--json")
    assert json.loads(other.stdout)["pid"] != pid
    assert place.run("stop", "--dir", str(place.folder / "other")).returncode == 0
    assert place.ask()["pid"] == pid


def test_cluster_commands_fail_on_a_standalone_node(place: Place) -> None:
    place.start()
    for asked in (["gcs"], ["gcs", "backup", "tables"]):
        done = place.run(*asked)
        assert done.returncode == 1
        assert "`zray-node start --head` begins one" in done.stderr


def test_one_of_two_concurrent_starts_wins(place: Place) -> None:
    words = [*COMMAND, "start", "--dir", str(place.node), "--num-cpus", "1"]
    starts = [
        subprocess.Popen(
            words, env=place.env, text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )
        for _ in range(2)
    ]
    told = [start.communicate(timeout=30) for start in starts]
    assert sorted(start.returncode for start in starts) == [0, 1], told
    assert any("already, with pid" in err for _out, err in told)
    assert place.ask()["uptime_s"] > 0


BUSY = """
    import sys, threading, numpy, zray
    zray.init(namespace="shop")

    @zray.remote
    def forever():
        threading.Event().wait()

    @zray.remote(num_cpus=0)
    class Till:
        def call(self):
            return 1

    till = Till.options(name="till").remote()
    zray.get(till.call.remote())
    array = zray.put(numpy.ones(1_000_000))
    refs = [forever.remote() for _ in range(5)]
    print("ready", flush=True)
    sys.stdin.read()
"""


def test_status_shows_what_runs(place: Place) -> None:
    place.start()
    driver = place.launch(BUSY)
    assert line_of(driver) == "ready"
    wait_until(lambda: place.ask()["scheduler"]["running_tasks"] == 2)
    report = json.loads(place.run("status", "--json").stdout)
    assert report["resources"]["available"]["CPU"] == 0.0
    assert sum(row["count"] for row in report["tasks"]) == 5
    assert report["store"]["used_bytes"] >= 8_000_000
    assert [(row["name"], row["namespace"], row["state"]) for row in report["actors"]] == [
        ("till", "shop", "ALIVE")
    ]
    assert [row["state"] for row in report["jobs"]] == ["running"]
    assert report["problems"] == []
    shown = place.run("status")
    assert shown.returncode == 0
    assert "\x1b[" not in shown.stdout, "the output has colours, but is not a terminal"
    for text in ("till", "Till", "shop", "driver0.py", "tasks queued", "object store"):
        assert text in shown.stdout
    before = place.ask("jobs")
    place.run("status")
    assert place.ask("jobs") == before, "inspecting a node created a job"


def test_stop_ends_a_busy_node_and_all_its_processes(place: Place) -> None:
    place.start()
    driver = place.launch(BUSY)
    assert line_of(driver) == "ready"
    assert place.run("stop").returncode == 0
    assert not place.processes()
    assert place.run("stop").returncode == 0


def test_stop_force_ends_a_node_that_does_not_answer(place: Place) -> None:
    pid = place.start()["pid"]
    os.kill(pid, signal.SIGSTOP)
    done = place.run("stop", "--force")
    assert done.returncode == 0, done.stderr
    place.await_no_process()


def test_interactive_stop_lists_connected_drivers_and_requires_force(place: Place) -> None:
    place.start()
    driver = place.launch(BUSY)
    assert line_of(driver) == "ready"
    ours, terminal = os.openpty()
    words = [*COMMAND, "stop"]
    asked = {"stdin": terminal, "env": place.env, "capture_output": True, "text": True}
    try:
        done = subprocess.run(words, timeout=30, check=False, **asked)
        assert done.returncode == 1
        assert f"(pid {driver.pid})" in done.stderr
        assert "--force" in done.stderr
        assert place.ask("jobs"), "the node is still running"
        assert subprocess.run([*words, "--force"], timeout=30, check=False, **asked).returncode == 0
        assert not place.processes()
    finally:
        os.close(ours)
        os.close(terminal)


def test_start_block_runs_until_interrupted(place: Place) -> None:
    words = [*COMMAND, "start", "--dir", str(place.node), "--num-cpus", "1", "--block"]
    blocked = subprocess.Popen(
        words, env=place.env, text=True, stdout=subprocess.PIPE, start_new_session=True
    )
    assert blocked.stdout is not None
    with blocked.stdout as out:
        assert "A node runs in" in out.readline()
        assert blocked.poll() is None
        os.killpg(blocked.pid, signal.SIGINT)
        assert blocked.wait(20) == 0
    place.await_no_process()


@pytest.mark.parametrize("why", ["the zygote died", "was killed by signal 9"])
def test_start_block_fails_with_its_node_and_prints_why(place: Place, why: str) -> None:
    words = [*COMMAND, "start", "--dir", str(place.node), "--num-cpus", "1", "--block", "--json"]
    pipe = subprocess.PIPE
    with subprocess.Popen(words, env=place.env, text=True, stdout=pipe, stderr=pipe) as blocked:
        assert blocked.stdout is not None
        node = psutil.Process(json.loads(blocked.stdout.readline())["pid"])
        (zygote,) = node.children()
        (zygote if "zygote" in why else node).kill()
        assert why in blocked.communicate(timeout=30)[1]
    assert blocked.returncode == 1
    place.await_no_process()


# -- run -----------------------------------------------------------------------------------------


PROGRAM = """
    import os, signal, sys
    import zray
    context = zray.init()
    print(context.address)
    print(sys.argv[1:])
    if "wait" in sys.argv:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(9))
        print("waiting", flush=True)
        while True:  # pause() would miss a signal that arrives just before it.
            signal.sigtimedwait((), 0.1)
    sys.exit(7)
"""


def test_run_uses_the_last_node_and_forwards_arguments_and_exit_code(place: Place) -> None:
    place.start()
    path = str(place.program(PROGRAM))
    done = place.run("run", path, "--epochs", "3", "-h")
    assert done.returncode == 7, done.stderr
    assert done.stdout.splitlines() == [str(place.node), "['--epochs', '3', '-h']"]
    own = place.run("run", "--embedded", path)
    assert own.returncode == 7, own.stderr
    assert own.stdout.splitlines()[0] != str(place.node)


def test_run_without_a_node_starts_an_embedded_one(place: Place) -> None:
    done = place.run("run", str(place.program(PROGRAM)))
    assert done.returncode == 7, done.stderr
    place.await_no_process()
    refused = place.run("run", "--dir", str(place.node), str(place.program(PROGRAM)))
    assert refused.returncode == 3


def test_run_forwards_signals(place: Place) -> None:
    place.start()
    child = subprocess.Popen(
        [*COMMAND, "run", str(place.program(PROGRAM)), "wait"],
        env=place.env,
        text=True,
        stdout=subprocess.PIPE,
    )
    assert child.stdout is not None
    with child.stdout as out:
        while out.readline() != "waiting\n":
            assert child.poll() is None
        child.terminate()
        assert child.wait(20) == 9


@pytest.mark.quick
def test_run_takes_a_module(place: Place) -> None:
    place.program("import sys; print(sys.argv[1:])", "main.py", "part")
    done = subprocess.run(
        [*COMMAND, "run", "-m", "part.main", "x"],
        env=place.env,
        text=True,
        cwd=place.folder,
        capture_output=True,
        check=False,
        timeout=20,
    )
    assert done.stdout == "['x']\n", done.stderr


# -- logs, doctor, bench -------------------------------------------------------------------------


def test_logs_follows_output_until_the_node_stops(place: Place) -> None:
    place.start()
    follower = subprocess.Popen(
        [*COMMAND, "logs", "--follow"], env=place.env, text=True, stdout=subprocess.PIPE
    )
    assert follower.stdout is not None
    with follower.stdout as out:
        place.drive("""
        import zray
        zray.init()

        @zray.remote
        def say():
            print("something")

        zray.get(say.remote())
        """)
        assert out.readline().endswith(") something\n")
        assert place.run("stop").returncode == 0
        assert follower.wait(20) == 0


def test_doctor_passes_on_this_machine(place: Place) -> None:
    place.start()
    done = place.run("doctor", "--json")
    report = json.loads(done.stdout)
    assert done.returncode == 0, report
    found = {row["check"]: row["level"] for row in report["findings"]}
    assert {
        "python",
        "pyzmq",
        "lmdb",
        "shared memory",
        "open files",
        "memory",
        "clock",
        "temporary folder",
        "settings",
        "node",
    } <= set(found)
    assert "what to do" in place.run("doctor").stdout


@pytest.mark.long
def test_doctor_warns_if_bytecode_cannot_be_cached(place: Place) -> None:
    def bytecode(**env: str) -> dict[str, str]:
        found = json.loads(place.run("doctor", "--json", env=env).stdout)["findings"]
        return next(row for row in found if row["check"] == "bytecode")

    nowhere = str(place.folder / "compiled")
    refused = bytecode(PYTHONPYCACHEPREFIX=nowhere, PYTHONDONTWRITEBYTECODE="1")
    assert refused["level"] == "warning"
    assert "compileall" in refused["advice"]
    allowed = bytecode(PYTHONPYCACHEPREFIX=nowhere, PYTHONDONTWRITEBYTECODE="")
    assert allowed["level"] == "ok"


def test_doctor_fails_if_socket_paths_are_too_long(place: Place) -> None:
    deep = place.folder / ("d" * 90)
    deep.mkdir()
    done = place.run("doctor", "--json", env={"ZRAY_TMPDIR": str(deep)})
    assert done.returncode == 1
    (row,) = [
        row for row in json.loads(done.stdout)["findings"] if row["check"] == "temporary folder"
    ]
    assert row["level"] == "failure"
    assert "ZRAY_TMPDIR" in row["advice"]


@pytest.mark.long
def test_doctor_clean_removes_what_dead_nodes_left_and_nothing_else(place: Place) -> None:
    living = place.start()
    dead = place.launch(
        """
    import sys, zray
    print(zray.init().address, flush=True)
    sys.stdin.read()
    """,
        embedded=True,
    )
    directory = line_of(dead)
    # Kill the node first, so that no process is left to remove the directory.
    place.node_process(directory).kill()
    dead.kill()
    dead.wait()
    wait_until(lambda: not place.processes(directory))
    (place.folder / "zray-notes").mkdir()
    assert os.path.exists(directory)
    told = {row["found"] for row in json.loads(place.run("doctor", "--json").stdout)["findings"]}
    assert f"dead, left {directory}" in told
    report = json.loads(place.run("doctor", "--clean", "--json").stdout)
    assert report["removed"] == [directory]
    assert not os.path.exists(directory)
    assert (place.folder / "zray-notes").exists()
    assert place.ask()["pid"] == living["pid"]
    os.kill(living["pid"], signal.SIGKILL)
    place.await_no_process()
    assert place.run("doctor", "--clean").returncode == 0
    assert (place.node / "gcs").exists(), "a persistent node's tables must not be cleaned up"
    assert not [path for path in place.node.iterdir() if path.is_socket()]
    assert not (place.folder / f"zray-node-{os.getuid()}.json").exists()


def test_bench_measures_and_leaves_nothing(place: Place) -> None:
    done = place.run("bench", "--quick", "--json", "--num-cpus", "2", timeout_s=50)
    assert done.returncode == 0, done.stderr
    rows = json.loads(done.stdout)["rows"]
    assert len(rows) == 9
    assert all(row["value"] > 0 for row in rows)
    place.await_no_process()
    assert not list(place.folder.glob("zray-*"))
