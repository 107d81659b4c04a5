"""Runs the test runner on small generated projects, which have this suite's conftest.py."""

import json
import os
import signal
import subprocess
import sys
import textwrap
from collections import Counter
from pathlib import Path

import psutil
import pytest

from scripts.lib.runner import checkout, progress
from scripts.lib.runner.process import has_namespaces
from tests.leaks import command_of
from tests.waiting import wait_until

ROOT = Path(__file__).parents[2]
END_S = 120
"""Long enough for low-priority processes on a busy machine."""

pytestmark = [pytest.mark.timeout(2 * END_S), pytest.mark.slow]

HEADER = """
import json, os, pathlib, shutil, socket, subprocess, time
import pytest
from tests.waiting import wait_until

def count(name):
    with open("build/runs", "a") as file:
        print(name, file=file)
    return pathlib.Path("build/runs").read_text().split().count(name)

def crash(run_folder):
    shutil.rmtree(run_folder)  # Its fixture will not.
    os._exit(0)

def flake(name):
    subprocess.run(["true"])
    assert count(name) > 1, f"the first try of {name}"
"""


class Project:
    def __init__(self, root):
        self.root = root
        self.write(".gitignore", "build\n__pycache__\n.pytest_cache\n")
        self.write("build/runs", "")
        self.write("tests/mutants/faults.py", "FAULTS = []")
        for name in ("check", "test"):
            self.write(f"scripts/{name}", f"#!/bin/sh\necho {name} >>build/runs\n").chmod(0o755)
        (root / "scripts/lib").symlink_to(ROOT / "scripts/lib")
        shared = (path.relative_to(ROOT) for path in ROOT.glob("tests/*.py"))
        for name in ("pyproject.toml", ".python-version", "tests/house/sources.py", *shared):
            self.write(name, (ROOT / name).read_text())
        self.git("init")
        self.commit("2020-01-01T00:00")

    def write(self, name, text):
        (path := self.root / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def add(self, folder, text):
        self.write(f"tests/{folder}/test_it.py", HEADER + textwrap.dedent(text))

    def git(self, *words, **variables):
        command = ["git", "-c", "user.name=zray", "-c", "user.email=", *words]
        environment = {"PATH": os.environ["PATH"], **variables}
        subprocess.run(command, cwd=self.root, env=environment, check=True, capture_output=True)

    def commit(self, date):
        self.git("add", ".")
        self.git("commit", "-m", date, GIT_COMMITTER_DATE=f"{date}:00")

    def start(self, *arguments):
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        # Loading all plugins takes longer than these tests.
        environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "pytest_timeout"}
        command = [sys.executable, "-m", "scripts.lib.runner", *arguments]
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(command, cwd=self.root, env=environment, text=True, **pipes)

    def run(self, *arguments, status):
        return ended(self.start(*arguments), status)

    def runs(self):
        return Counter((self.root / "build/runs").read_text().split())


def ended(process, status):
    output, _none = process.communicate(timeout=END_S)
    assert process.returncode == status, output
    return output


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


@pytest.mark.parametrize(
    ("body", "status"), [("pass", 0), ("flake('a')", 1), ("crash(run_folder)", 1)]
)
def test_a_failure_in_one_process_fails_the_run_and_is_recorded_for_a_rerun(project, body, status):
    earlier = '{"tests/other/test_it.py::test_it": true, "not run": true}'
    cache = project.write(".pytest_cache/v/cache/lastfailed", earlier)
    project.add("one", f"def test_it(run_folder): {body}")
    project.add("other", "def test_it(): pass")
    output = project.run("fast", status=status)
    assert output.endswith(f"\n{2 - status} passed, {status} failed, 0 skipped\n")
    assert ("crashed" in output) == ("crash" in body)
    assert "tests/other" not in output
    failed = ["tests/one/test_it.py::test_it"] * status
    assert list(json.loads(cache.read_text())) == ["not run", *failed]


def test_a_file_that_cannot_be_collected_stops_the_run(project):
    project.add("one", "import no_such_module")
    assert "no_such_module" in project.run("ci", "--minutes=0", status=3)


def test_a_test_whose_id_changes_is_not_dropped(project):
    project.add("one", "@pytest.mark.parametrize('pid', [os.getpid()])\ndef test_it(pid): pass")
    assert "needs the same id in each process" in project.run("fast", status=1)


@pytest.mark.mandatory
def test_ci_reports_a_flake_with_its_first_failure_and_counts_what_it_has_left_out(project):
    project.add("one", "def test_it(): flake('a')\n@pytest.mark.slow\ndef test_late(): count('b')")
    project.add("house", "def test_it(): count('house')")
    output = project.run("ci", "--minutes=0", status=0)
    assert "the first try of a" in output.partition("FLAKY tests/one/test_it.py::test_it")[2]
    assert project.runs() == {"a": 3, "house": 1, "check": 1}
    assert output.splitlines()[-2:] == [
        "2 of 5 tests were left out; the run reached 60.0%.",
        "3 passed, 0 failed, 0 skipped",
    ]


@pytest.mark.mandatory
def test_ci_retries_no_oracle_invariant_unit_test_or_static_check(project):
    project.write("scripts/check", "#!/bin/sh\necho check >>build/runs; exit 2")
    for folder in ("sim", "property", "differential"):
        project.add(folder, f"@pytest.mark.quick\ndef test_it(): flake({folder!r})")
    tests = """
        def test_unit(): assert count("unit") > 1

        @pytest.mark.no_retry
        def test_marked(): flake("marked")

        @pytest.fixture
        def leaks():
            yield
            raise AssertionError("a second error of the teardown")

        def test_invariant(leaks):
            pathlib.Path(os.environ["_ZRAY_TEST_NODES"]).write_text('"a lost object"\\n')
            flake("invariant")

        @pytest.mark.xfail
        def test_invariant_of_an_expected_failure():
            with open(os.environ["_ZRAY_TEST_NODES"], "a") as file:
                print('"a lost actor"', file=file)
            flake("expected")

        @pytest.fixture(scope="module")
        def shared():
            yield (changes := [])
            assert not changes

        def test_guilty(shared): shared.append(1)

        @pytest.mark.cluster
        def test_innocent(shared): count("innocent")
    """
    project.add("one", tests)
    assert project.run("ci", "--minutes=0", status=1).endswith("\n1 passed, 9 failed, 0 skipped\n")
    assert set(project.runs().values()) == {1}


def test_a_lasting_failure_in_a_changed_file_fails_ci(project):
    project.add(
        "one", "@pytest.mark.slow\n@pytest.mark.cluster\ndef test_it(): assert not count('a')"
    )
    output = project.run("ci", status=1)
    assert "in changed files 1 of 1" in " ".join(output.split())
    assert (project.runs()["a"], "FLAKY" in output) == (2, False)


@pytest.mark.parametrize("teardown_fails", [False, True])
def test_a_running_part_starts_no_test_after_the_deadline(project, teardown_fails):
    tests = f"""
        pytestmark = [pytest.mark.slow, pytest.mark.cluster]

        @pytest.fixture(scope="module")
        def an_hour_later():
            time.monotonic = lambda now=time.monotonic: now() + 3600
            yield
            assert not {teardown_fails}

        def test_first(an_hour_later): count("first")
        def test_second(): count("second")
        def test_third(): count("third")
    """
    project.add("one", tests)
    output = project.run("ci", status=int(teardown_fails))
    assert f"{2 - teardown_fails} of 5 tests were left out" in output
    assert project.runs() == {"first": 1, "check": 1, "test": 1}


def test_ci_stops_an_optional_test_that_outlasts_the_time_limit(project):
    tests = """
        @pytest.mark.slow
        def test_it():
            try:
                count("waits")
                time.sleep(500)
            finally:
                count("cleaned")
    """
    project.add("one", tests)
    # The runner's clock advances by an hour once the test has started.
    clock = """
        import pathlib, sys, time
        if "scripts.lib.runner" in sys.orig_argv:
            has_started = lambda: "waits" in pathlib.Path("build/runs").read_text()
            time.monotonic = lambda now=time.monotonic: now() + 3600 * has_started()
    """
    project.write("scripts/__init__.py", textwrap.dedent(clock))
    assert "tests/one/test_it.py was stopped at the time limit" in project.run("ci", status=0)
    assert project.runs()["cleaned"] == 1


@pytest.mark.parametrize("is_edited", [False, True])
def test_all_cleans_up_on_sigint_and_continues_the_run_of_the_same_files(project, is_edited):
    project.add("one", "def test_it(): count('done')\ndef test_fails(): flake('failed')")
    tests = """
        def test_it():
            try:
                if count("waits") == 1:
                    time.sleep(500)
            finally:
                count("cleaned")
    """
    project.add("other", tests)
    process, stored = project.start("all"), project.root / progress.PATHS["all"]
    # A failure is stored at once, but a pass only after its part has ended.
    passed = "one/test_it.py::test_it"
    wait_until(lambda: stored.exists() and passed in stored.read_text(), END_S)
    wait_until(lambda: project.runs()["waits"], END_S)
    process.send_signal(signal.SIGINT)
    assert "The same command continues it" in ended(process, 2)
    assert project.runs()["cleaned"] == 1
    if is_edited:
        project.write("new.py", "")
    output = project.run("all", status=int(not is_edited))
    assert ("the first try of failed" in output) != is_edited
    runs = project.runs()
    assert (runs["done"], runs["failed"], runs["waits"]) == (1 + is_edited, 1 + is_edited, 2)
    assert not stored.exists()


def test_long_continues_its_own_results_after_a_run_of_all(project):
    project.add("one", "@pytest.mark.sweep\ndef test_it(): count('swept')")
    project.add("other", "@pytest.mark.long\ndef test_it(): count('waits') > 1 or time.sleep(500)")
    process, stored = project.start("long"), project.root / progress.PATHS["long"]
    wait_until(lambda: stored.exists() and "one/test_it.py" in stored.read_text(), END_S)
    wait_until(lambda: project.runs()["waits"], END_S)
    process.send_signal(signal.SIGINT)
    assert "The same command continues it" in ended(process, 2)
    project.run("all", status=0)
    assert project.runs()["swept"] == 2
    assert project.run("long", status=0).endswith("\n2 passed, 0 failed, 0 skipped\n")
    assert (project.runs()["swept"], project.runs()["waits"]) == (2, 2)


def test_a_killed_run_of_all_stops_its_parts_and_keeps_the_failure_of_an_unfinished_test(project):
    tests = """
        @pytest.fixture
        def slow_teardown():
            yield
            try:
                count("waits")
                time.sleep(500)
            finally:
                count("cleaned")

        def test_fails(slow_teardown): flake("a")
    """
    project.add("one", tests)
    process, stored = project.start("all"), project.root / progress.PATHS["all"]
    wait_until(lambda: stored.exists() and "test_fails" in stored.read_text(), END_S)
    wait_until(lambda: project.runs()["waits"], END_S)
    process.kill()
    ended(process, -signal.SIGKILL)
    wait_until(lambda: project.runs()["cleaned"], END_S)
    assert "the first try of a" in project.run("all", status=1)


def test_a_crash_of_pytest_leaves_no_daemon(project):
    start = "subprocess.Popen(['sleep', '500'], start_new_session=True)"
    project.add("one", f"def test_it(run_folder): count(str({start}.pid)); crash(run_folder)")
    project.run("fast", status=1)
    (pid,) = map(int, project.runs())
    wait_until(
        lambda: not any(each.pid == pid and command_of(each) for each in psutil.process_iter())
    )


def test_a_leaked_thread_fails_the_run_instead_of_hanging_it(project):
    tests = """
        import threading
        from scripts.lib.runner import plugin

        def test_it():
            plugin._EXIT_TIMEOUT_S = 1
            threading.Thread(target=threading.Event().wait).start()
    """
    project.add("one", tests)
    assert "threading.py" in project.run("fast", status=1)


def test_a_file_that_skips_itself_is_named(project):
    project.add("one", "pytest.importorskip('no_such_module')")
    project.add("other", "def test_it(): pass")
    assert "tests/one/test_it.py: Skipped: could not import" in project.run("fast", status=0)


def test_parallel_parts_share_neither_ports_nor_directories(project, monkeypatch):
    if not has_namespaces():
        pytest.skip("network namespaces need root and iproute2")
    monkeypatch.setenv("ZRAY_TMPDIR", str(project.root))
    tests = """
        def test_it():
            from zray.host import node_directory
            from zray.launch import node_address
            from zray.net import curve

            paths = node_directory.default_directory, curve.default_directory
            assert [count(path()) for path in (*paths, node_address.registry_path)] == [1, 1, 1]
            with socket.create_server(("127.0.0.1", 6380)):
                count("@bound")
                wait_until(lambda: pathlib.Path("build/runs").read_text().count("@bound") == 2, 60)
    """
    project.add("one", tests)
    project.add("other", tests)
    project.run("fast", status=0)


def test_the_changed_files_are_the_uncommitted_ones_and_then_those_of_recent_commits(
    project, monkeypatch
):
    for name, hour in (("edited", "01"), ("old", "02"), ("a b", "12"), ("é", "20")):
        project.write(name, "")
        project.commit(f"2020-02-02T{hour}:00")
    project.write("edited", "again")
    project.write("new", "")
    monkeypatch.chdir(project.root)
    assert checkout.changed_files(None) == ["new", "edited", "é", "a b"]
    assert checkout.changed_files("HEAD~1") == ["new", "edited", "é"]
    assert checkout.changed_files("HEAD~3")[-1] == "old"
