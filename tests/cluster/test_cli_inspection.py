"""Tests how `status`, `list`, `why`, `logs` and `dashboard` find a node, and their tables."""

import contextlib
import json
import os
import re
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest
from rich.cells import cell_len

from tests.cluster.nodes import COMMAND, Place, line_of
from tests.waiting import wait_until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

IDLE = """
    import zray

    print(zray.init(num_cpus=1).address, flush=True)
    while input():
        zray.get(zray.remote(lambda: print("from a task")).remote())
"""
BUSY = """
    import time, numpy as np, zray
    from zray.util.placement_group import placement_group

    zray.init(num_cpus=2, num_gpus=1, resources={"licence" * 20: 1}, log_to_driver=False)

    @zray.remote
    def rollout(seconds):
        time.sleep(seconds)

    @zray.remote
    def fail():
        raise ValueError("[/bold] 失敗 " + "long message " * 20 + "the end")

    @zray.remote(num_cpus=0)
    class ParameterServerWithAnUnreasonablyLongNameThatFitsIntoNoColumn:
        def __init__(self, key=0): ...
        def wait(self, seconds):
            time.sleep(seconds)

    Server = ParameterServerWithAnUnreasonablyLongNameThatFitsIntoNoColumn
    zray.wait([fail.remote()])
    zray.get(rollout.remote(0))
    dead = Server.remote()
    zray.kill(dead)
    names = ("[/x]", "学習者" * 20)
    actors = [Server.options(name=name, num_gpus=0.5).remote() for name in names]
    keys = zray.KeyedActors(Server, name="carts" * 12, shards=1)
    zray.get([each.wait.remote(0) for each in (*actors, keys["a"])])
    groups = [placement_group([{"CPU": 1}], name="g" * 70), placement_group([{"CPU": 99}])]
    array = zray.put(np.zeros(1 << 18))
    refs = [rollout.remote(600), *(rollout.remote([array]) for _ in range(150))]
    straggler = actors[0].wait.remote(600)
    print(straggler.hex(), flush=True)
    input()
"""
TABLES = (
    *("tasks", "actors", "objects", "nodes", "jobs", "workers", "placement_groups"),
    *("functions", "errors", "events"),
)


@contextlib.contextmanager
def new_place(run_folder: Path) -> Iterator[Place]:
    with (
        tempfile.TemporaryDirectory(prefix="i", dir=run_folder) as folder,
        contextlib.closing(Place(Path(folder))) as made,
    ):
        yield made


@pytest.fixture
def place(run_folder: Path, own_nodes: None) -> Iterator[Place]:
    with new_place(run_folder) as made:
        yield made


@pytest.fixture(scope="module")
def busy(run_folder: Path, own_nodes: None) -> Iterator[tuple[Place, str]]:
    """Provide a busy program, and the id of its running call."""
    with new_place(run_folder) as made:
        straggler = line_of(made.launch(BUSY, embedded=True))
        running = ("list", "tasks", "--where", "state=RUNNING", "--json")
        wait_until(lambda: len(json.loads(shown(made, *running))["rows"]) == 2, 60)
        yield made, straggler


def shown(place: Place, *arguments: str, columns: int = 200) -> str:
    done = place.run(*arguments, env={"COLUMNS": str(columns)})
    assert done.returncode == 0, done.stderr
    return done.stdout


def send(program: subprocess.Popen[str], line: str) -> None:
    assert program.stdin is not None
    program.stdin.write(f"{line}\n")
    program.stdin.flush()


# -- finding the node ----------------------------------------------------------------------------


def test_only_commands_that_inspect_find_a_programs_node(place: Place):
    directory = line_of(place.launch(IDLE, embedded=True))
    done = place.run("status")
    assert done.returncode == 0
    assert "nothing is wrong" in done.stdout
    assert f"this is the node in {directory}" in done.stderr
    assert json.loads(shown(place, "status", "--json"))["directory"] == directory
    assert place.run("status", "--address", "auto").returncode == 3
    for command in ("status --check", "status --ready", "kill x", "drain self", "cancel x"):
        done = place.run(*command.split())
        assert (done.returncode, done.stdout) == (3, ""), command
        assert f"--dir {directory}" in done.stderr
    for named in ("auto", str(place.node)):
        assert place.run("list", "jobs", env={"ZRAY_ADDRESS": named}).returncode == 3
    assert place.run("list", "jobs", "--dir", str(place.node)).returncode == 3
    assert "no node runs" in shown(place, "stop")
    assert "RUNNING" in shown(place, "list", "jobs")


def test_a_persistent_node_goes_first_even_after_it_has_died(place: Place):
    program = line_of(place.launch(IDLE, embedded=True))
    pid = place.start()["pid"]
    done = place.run("list", "nodes", "--detail")
    assert str(place.node) in done.stdout
    assert done.stderr == ""
    os.kill(pid, 9)
    wait_until(lambda: place.run("list", "nodes").returncode == 3, 30)
    assert "the last one there has ended" in place.run("status").stderr
    assert program not in place.run("logs", "--node").stderr
    place.run("stop")
    assert program in place.run("logs", "--node").stderr


def test_several_programs_are_listed_and_a_dead_one_is_ignored(place: Place):
    programs = [place.launch(IDLE, embedded=True) for _ in range(2)]
    directories = [line_of(each) for each in programs]
    for command in (["list", "jobs"], ["logs"]):
        done = place.run(*command)
        assert done.returncode == 3
        for program, directory in zip(programs, directories, strict=True):
            assert f"--dir {directory} (pid {program.pid}: python" in done.stderr
    place.node_process(directories[0]).kill()
    wait_until(lambda: directories[1] in place.run("list", "nodes", "--detail").stdout, 30)
    assert os.path.exists(directories[0])


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_the_node_of_another_user_is_not_found(place: Place):
    os.chown(line_of(place.launch(IDLE, embedded=True)), 12345, -1)
    done = place.run("list", "jobs")
    assert done.returncode == 3
    assert "--dir" not in done.stderr


def test_logs_follows_the_tasks_of_a_program_until_it_ends(place: Place):
    program = place.launch(IDLE, embedded=True)
    directory = line_of(program)
    pipe, command = subprocess.PIPE, [*COMMAND, "logs", "--follow"]
    logs = subprocess.Popen(command, env=place.env, stdout=pipe, stderr=pipe, text=True)
    place.children.append(logs)
    send(program, "print")
    assert line_of(logs).endswith("from a task")
    send(program, "")
    assert logs.wait(30) == 0
    wait_until(lambda: not os.path.exists(directory), 30)


def test_the_dashboard_serves_a_programs_node(busy: tuple[Place, str]):
    place, _straggler = busy
    pipe, command = subprocess.PIPE, [*COMMAND, "dashboard", "--port", "0"]
    dashboard = subprocess.Popen(command, env=place.env, stdout=pipe, stderr=pipe, text=True)
    place.children.append(dashboard)
    url, _hash, token = line_of(dashboard).partition("#")
    request = urllib.request.Request(f"{url}metrics", headers={"Authorization": f"Bearer {token}"})
    with urllib.request.urlopen(request, timeout=30) as response:
        assert b"rollout" in response.read()
    dashboard.terminate()


# -- tables --------------------------------------------------------------------------------------


@pytest.mark.parametrize("table", TABLES)
def test_a_listing_fits_into_100_columns_and_names_what_it_leaves_out(
    busy: tuple[Place, str], table: str
):
    place, _straggler = busy
    rows = json.loads(shown(place, "list", table, "--json", "--limit=1000"))["rows"]
    text, detail = (shown(place, "list", table, "--limit=1000", *o) for o in ([], ["--detail"]))
    assert max(map(cell_len, (text + detail).splitlines())) <= 100
    for name, value in rows[0].items():
        assert re.search(rf"^{name} ", detail, re.MULTILINE)
        assert name in text or not value or (name, value) == ("count", 1)
    if key := next((name for name in rows[0] if name == f"{table[:-1]}_id"), None):
        assert all(row[key] in text for row in rows)


def test_a_cut_text_is_whole_with_detail(busy: tuple[Place, str]):
    text, detail = (shown(busy[0], "list", "errors", *o) for o in ([], ["--detail"]))
    assert "[/bold] 失敗" in text
    assert "the whole texts" in " ".join(text.split())
    assert "message the end count" in " ".join(detail.split())


@pytest.mark.parametrize("columns", [80, 200])
def test_status_fits_and_keeps_ids_on_one_line(busy: tuple[Place, str], columns: int):
    place, _straggler = busy
    text = shown(place, "status", columns=columns)
    tables = text[text.index("\nResources") :]
    assert max(map(cell_len, tables.splitlines())) <= min(columns, 100), tables
    for title in ("Devices", "Placement groups", "Actors", "Keyed actors", "Jobs"):
        assert f"\n{title}\n" in tables
    actors = json.loads(shown(place, "list", "actors", "--json", "--where=state=ALIVE"))["rows"]
    assert all(row["actor_id"] in tables for row in actors)
    assert "[/x]" in tables


def test_running_work_comes_first_and_the_limit_does_not_cut_it_off(busy: tuple[Place, str]):
    place, straggler = busy
    plain = json.loads(shown(place, "list", "tasks", "--json"))
    assert plain["is_truncated"]
    assert straggler not in [row["task_id"] for row in plain["rows"]], "the JSON keeps its order"
    for limit in (3, 1000):
        text = shown(place, "list", "tasks", f"--limit={limit}")
        rows = re.findall(r"^ ([0-9a-f]{32}) .* ([A-Z_]{6,})", text, re.MULTILINE)
        states = [state for _id, state in rows]
        assert states[:2] == ["RUNNING"] * 2
        assert states.count("RUNNING") == 2
        assert straggler in dict(rows[:2])
        assert len(rows) <= limit
    assert states[-1] in ("FINISHED", "FAILED")
    assert "time.sleep(seconds)" in shown(place, "why", straggler)
    assert straggler not in shown(place, "list", "tasks", "--where=name=rollout")
    assert re.findall("ALIVE|DEAD", shown(place, "list", "actors"))[-1] == "DEAD"


def test_a_driver_with_a_gateway_key_is_listed_as_succeeded(place: Place):
    keys = str(place.folder / "keys")
    address = place.start("--head", "--keys", keys)["driver"]
    place.run("keys", "issue", "web", "--role", "gateway", "--dir", keys)
    place.drive(f"import zray; zray.init({address!r}, keys='web')")

    def states() -> list[str]:
        return [job["state"] for job in json.loads(shown(place, "status", "--json"))["jobs"]]

    wait_until(lambda: states() not in ([], ["running"]), 40)
    assert states() == ["succeeded"]
