"""Everything that release 0.2 has stored opens whole.

release_0_2_writer.py wrote the fixture with that release. Never write it with a later one.
The writers of releases 0.3 to 0.5 have stored the data of the same program with those releases.
"""

import json
import re
import tarfile
from pathlib import Path

import pytest

import zray
from tests.multinode.release_0_3_writer import KEYS
from tests.stored_data import FIRST_PYTHON, PYTHON, supply_source, written_by
from tests.waiting import wait_until
from zray.util import kv, state
from zray.util.placement_group import get_placement_group

pytestmark = [pytest.mark.mandatory, pytest.mark.introspection]

HERE = Path(__file__).parent
PROGRAM = (HERE / "release_0_2_program.py").read_text()
HEAD = ("--head", "--keys", "none")
LEDGER = [[15, 15, 0], [1, 2, 4, 8], [20_000]]
JOBS = {"0": "succeeded", "3": "failed", "cancelled": "stopped", "running": "failed"}


PROGRAMS = {
    r"\w+_tensors": "release_0_6_tensors.py",
    r"(closed|killed)_\w+": "release_0_6_program.py",
    r"steps_\w+": "release_0_5_program.py",
    r"revived_\w+": "release_0_4_program.py",
    r"unfinished|cluster": "release_0_3_program.py",
}
"""The program that has written each folder of a fixture, unless it is that of the fixture."""
each_writer = pytest.mark.parametrize("python", [FIRST_PYTHON, "3.14"])


def extract(
    place, kind, *names, release="0_2", subject="release", python=FIRST_PYTHON, has_source=True
):
    """Put parts of one folder of a fixture into the place."""
    own = f"{subject}_{'0_2' if subject == 'release' else release}_program.py"
    program = next((name for kinds, name in PROGRAMS.items() if re.fullmatch(kinds, kind)), own)
    if has_source and python != PYTHON:
        supply_source(place, (HERE / program).read_text())
    with tarfile.open(written_by(python, HERE / f"{subject}_{release}.tar.xz")) as archive:
        for member in archive:
            top, *parts = Path(member.name).parts
            if top == kind and parts and parts[0] in names:
                path = place.folder.joinpath(*parts)
                if member.isdir():
                    path.mkdir(0o700)
                elif member.isfile():
                    path.write_bytes(archive.extractfile(member).read())


def check_journals(place):
    with zray.init(str(place.node), namespace="stored"):
        wait_until(lambda: {"kept replay", "kept state"} <= {*zray.util.list_named_actors()}, 40)
    assert json.loads(place.drive(PROGRAM, "read_journals")) == [LEDGER] * 2


def check_tables(place):
    with zray.init(str(place.node), namespace="stored"):
        assert kv.get("key") == b"value"
        assert get_placement_group("group").wait(30)
        states = {row["job_id"]: row["status"].lower() for row in state.list_jobs()}
    jobs = json.loads((place.folder / "jobs.json").read_text())
    node = ("--dir", str(place.node))
    assert {name: states[job] for name, job in jobs.items()} == JOBS
    assert place.run("wait", jobs["3"], *node).returncode == 3
    assert "output of 3" in place.run("logs", "--job", jobs["3"], *node).stdout


@pytest.mark.parametrize(
    ("release", "kind", "python"),
    [
        *(("0_2", "closed", FIRST_PYTHON), ("0_2", "killed", "3.14")),
        *((each, "killed", FIRST_PYTHON) for each in ("0_2", "0_3", "0_4", "0_5")),
    ],
)
def test_the_directory_of_a_head_and_a_durable_directory_open(place, release, kind, python):
    extract(place, kind, "node", "durable", "jobs.json", release=release, python=python)
    assert place.run("state", "durable", "--verify").returncode == 0
    place.start(*HEAD)
    assert json.loads(place.drive(PROGRAM, "read_directory")) == {
        "actors": [LEDGER] * 2,
        "keyed": [[[11, 11, 0], [1, 2, 8], []]] * 3,
        "other keys": [[[key, key, 0], [key], []] for key in range(101, 400)],
    }
    check_journals(place)
    check_tables(place)


def test_a_replay_that_may_need_a_module_is_refused_and_loses_nothing(place):
    """Release 0.2 has stored no source of modules, so nothing shows that they are unchanged."""
    extract(place, "killed", "durable")
    place.program("", "prices.py")
    local = {"ZRAY_ADDRESS": "local"}
    with_module = PROGRAM.replace('"stored")', '"stored", runtime_env={"preload": ["prices"]})')
    refused = place.launch(with_module, "read_directory", env=local).communicate(timeout=90)[1]
    assert "zray 0.2 has logged calls without the source of prices" in refused
    assert json.loads(place.drive(PROGRAM, "read_directory", env=local))["actors"] == [LEDGER] * 2


def test_a_shard_without_its_database_is_reported_and_gets_a_new_one(place):
    extract(place, "closed", "durable")
    (database,) = place.folder.glob("durable/keyed_1.*.keys")
    database.unlink()
    report = place.run("state", "durable", "--salvage", "salvaged").stdout
    assert f"{database.name} is missing" in report
    assert report.count("lost: nothing") == 3
    assert place.run("state", "salvaged", "--verify").returncode == 0


def test_the_directory_of_a_standalone_node_opens(place):
    extract(place, "standalone", "node")
    place.start()
    check_journals(place)


def test_a_backup_restores_its_tables_and_journals(place):
    extract(place, "closed", "tables.backup", "jobs.json")
    place.start(*HEAD, "--restore", "tables.backup")
    check_journals(place)
    check_tables(place)


@pytest.mark.parametrize("release", ["0_3", "0_4", "0_5"])
def test_a_backup_restores_the_keys_and_timers_of_a_shard(place, release):
    extract(place, "killed", "keys.backup", release=release)
    supply_source(place, KEYS)
    place.start(*HEAD, "--restore", "keys.backup")
    place.drive(KEYS, "read")
    (shard,) = json.loads(place.run("state", str(place.node), "--json").stdout)["actors"]
    assert (shard["keys"], shard["key_timers"]) == (200, 200)


def test_an_exported_journal_replays(place):
    extract(place, "closed", "exported.journal")
    done = place.run("replay", "exported.journal", "--to", "2")  # Later calls need a cluster.
    assert done.returncode == 0, done.stdout + done.stderr
    assert "result differs" not in done.stdout
    assert "[3., 3., 0., 0.]" in done.stdout


@each_writer
def test_unfinished_calls_to_keys_take_effect_once_and_their_timers_go_on(place, python):
    extract(place, "killed", "durable", subject="keys", python=python)
    if python == FIRST_PYTHON:  # The program was edited before Python 3.14 has run it.
        program = (HERE / "keys_0_2_program.py").read_text()
        program = program.replace("        keys = self.accounts.keys()\n", "")
        supply_source(place, program.replace("name in keys,", "name in self.accounts.keys(),"))
    seen = [1, 11, 12, 22, True, True, 122, 222, 223, 233, 234, 244]
    assert json.loads(place.drive((HERE / "keys_0_2_program.py").read_text(), "read")) == {
        **{name: [seen, ["ActorHandle", "ActorMethod"]] for name in ("replay", "state", "key")},
        "have stopped": True,
        "keys": ["key", "replay", "state", "stopped", "target", "ticking"],
    }
