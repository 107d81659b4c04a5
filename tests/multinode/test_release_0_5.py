"""The formats that release 0.5 has added open whole: steps, rows, subscriptions and addresses.

tests/whitebox/multinode/release_0_5_writer.py wrote the fixture with that release. Never write it
with a later one. The tests of releases 0.2 to 0.4 open the data of their own programs.
"""

import json

import pytest

from tests.multinode.release_0_5_program import DELETED_NOTES, notes_to_add
from tests.multinode.test_release_0_2 import HEAD, HERE, each_writer, extract
from tests.multinode.test_release_0_4 import set_current_boot_id
from tests.multinode.test_voters import start
from tests.stored_data import NO_SOURCE, supply_source

pytestmark = [pytest.mark.mandatory, pytest.mark.introspection]

PROGRAM = (HERE / "release_0_5_program.py").read_text()
LOCAL = {"ZRAY_ADDRESS": "local"}

# A step names the run in which its function has run, and 1 is the reply of the ledger.
FINISHED = ["write 1", "write declined", 1, "write 2"]
FINISHED_ASYNC = ["write 0", "write 1", 1, "write 2"]


def check_program(place, kind, env=None):
    """Check that only the unfinished steps run, and that rows, topics and handles are whole."""
    step_id = json.loads((place.folder / "report.json").read_text())["step id"]
    orders = {
        **{name: [*FINISHED, "read 3"] for name in ("state", "replay", "key")},
        **{name: [*FINISHED_ASYNC, "read 3"] for name in ("async", "async key")},
        "inside": [*FINISHED, step_id, "read 3"],
    }
    notes = {}
    for key, line in notes_to_add():
        notes.setdefault(key, []).append(line)
    expected = {
        "orders": orders,
        "ledger": sorted(orders),
        "heard": ["kept 1", "removed 1", "kept 2"],
        "equal handles": [True, True],
        "deleted": "dead",
        "notes": [[key, lines] for key, lines in notes.items() if key not in DELETED_NOTES],
    }
    found = json.loads(place.drive(PROGRAM, "read", kind, env=env))
    for name, value in expected.items():
        assert found[name] == value, name


def test_the_methods_of_a_durable_directory_resume_after_their_finished_steps(place):
    extract(place, "steps_directory", "durable", "report.json", release="0_5")
    assert place.run("state", "durable", "--verify").returncode == 0
    check_program(place, "directory", LOCAL)


def test_the_methods_of_a_standalone_node_resume_in_the_same_boot(place):
    extract(place, "steps_standalone", "node", "report.json", release="0_5")
    set_current_boot_id(place.node)
    place.start()
    check_program(place, "standalone")


@pytest.mark.parametrize("source", ["directories", "backup"])
def test_the_methods_of_a_cluster_resume(place, source):
    names = ["tables.backup"] if source == "backup" else ["node", "other"]
    extract(place, "steps_cluster", *names, "report.json", release="0_5")
    head = place.start(*HEAD, *(["--restore", *names] if source == "backup" else []))
    start(place, "other", "--join", head["address"], "--keys", "none")
    check_program(place, "cluster")


@each_writer
def test_logged_calls_without_a_source_are_refused_and_stay_whole(place, python):
    names = "durable", "report.json"
    extract(place, "steps_directory", *names, release="0_5", python=python, has_source=False)
    for _attempt in range(2):
        driver = place.launch(PROGRAM, "read", "directory", embedded=True)
        error = driver.communicate(timeout=60)[1]
        assert NO_SOURCE in error
        assert f"run the program once more on Python {python}" in error
        assert driver.returncode == 1
    assert place.run("state", "durable", "--verify").returncode == 0
    supply_source(place, PROGRAM)
    check_program(place, "directory", LOCAL)
