"""The data of release 0.6 opens whole: collections, request ids, generators, records and tensors.

tests/whitebox/multinode/release_0_6_writer.py wrote the fixture with that release. Never write it
with a later one.
"""

import importlib.util
import json
import os
import shutil

import pytest

from tests.multinode.test_release_0_2 import HEAD, HERE, extract
from tests.multinode.test_release_0_4 import set_current_boot_id
from tests.multinode.test_voters import start

pytestmark = [pytest.mark.mandatory, pytest.mark.introspection]
each_end = pytest.mark.parametrize("end", ["closed", "killed"])
each_writer = pytest.mark.parametrize("python", ["3.11", "3.15"])

PROGRAM = (HERE / "release_0_6_program.py").read_text()
LOCAL = {"ZRAY_ADDRESS": "local"}
ORDERS = ("state", "replay", "key", "async key")


def records(label, tags="[1]"):
    return [
        f"Plain(label='{label}', tags={tags})",
        f"Frozen(label='{label}', cents=2)",
        f"Pair(label='{label}', inner=Frozen(label='inner', cents=3))",
        f"Model(label='{label}', cents=4)",
        f"Packed(label='{label}', cents=5)",
        f"Defined(label='{label}', cents=6)",
        f"Imported(label='{label}', cents=7)",
    ]


def expected_orders(end):
    """An item names the run that has produced it. Only the last step of a killed method repeats."""
    run = "read" if end == "killed" else "write"
    whole, reply = [f"write whole {number}" for number in range(3)], records("write reply")
    rows = [*whole, "Frozen(label='write', cents=2)", "write stopped 0"]
    rows += ["Plain(label='write', tags=[])", "write declined", True, *reply]
    return {
        **{name: [*rows, f"{run} before", f"{run} after"] for name in ("state", "replay", "key")},
        "async key": [*whole, *reply, *(f"{run} last {number}" for number in range(3))],
    }


def expected_store(name, *callers):
    rows = [row for label in ("argument", *callers) for row in records(label)]
    counts = {"rows": len(rows), "new": len(name)}  # The two lambdas of the state compute "new".
    return {"rows": rows, "rung": ["read", *records("timer")], "counts": counts}


def expected_shelf(long_line_count):
    items = records("item", tags="[1, 2]")  # The list and the dict share the edited record.
    long_lines = [str(number).rjust(8000) for number in range(long_line_count)]
    identifier = "UUID('00000000-0000-0000-0000-000000000001')"
    keys = ["b'bytes'", 7, "2.5", "None", identifier, "datetime.date(2000, 1, 2)", "(1, 'a')"]
    return {
        "types": ["StoredList", "StoredDict", "StoredList"],
        "lines": ["first", *items, "Plain(label='shared', tags=[])", *long_lines, "last"],
        "keys": [*keys, "text"],
        "values": items,
        "inner": ["a", "b"],
        "cleared": {"new": 1},
        "is shared": True,
        "replies": [
            [10, *records("write paid")],
            "DeclinedError('write')",
            "refused",
            [109, *records("read new")],
        ],
    }


def unpack(place, folder, *names, python="3.15"):
    """Extract a part of the fixture, and make the module of its records importable."""
    extract(place, folder, *names, release="0_6", python=python)
    (library := place.folder / "library").mkdir()
    shutil.copy(HERE / "release_0_6_records.py", library)
    paths = filter(None, [place.env.get("PYTHONPATH"), str(library)])
    place.env["PYTHONPATH"] = os.pathsep.join(paths)


def check_program(place, kind, end, env=None):
    expected = {
        "orders": expected_orders(end),
        "stores": {
            "state": expected_store("ledger", *ORDERS),
            "replay": expected_store("logged"),
            "key": expected_store("a key"),
        },
        "shelves": {"early": expected_shelf(40), "late": expected_shelf(0)},
        "deleted": [10, *records("write paid")],
        "keys": ["early", "late"],
    }
    found = json.loads(place.drive(PROGRAM, "read", kind, end, env=env))
    for name, value in expected.items():
        assert found[name] == value, name


@each_end
@each_writer
def test_a_durable_directory_opens(place, end, python):
    unpack(place, f"{end}_directory", "durable", python=python)
    assert place.run("state", "durable", "--verify").returncode == 0
    check_program(place, "directory", end, LOCAL)


@each_end
@each_writer
def test_the_directory_of_a_standalone_node_opens_in_the_same_boot(place, end, python):
    unpack(place, f"{end}_standalone", "node", python=python)
    set_current_boot_id(place.node)
    place.start()
    check_program(place, "standalone", end)


@pytest.mark.parametrize("source", ["directories", "backup"])
@each_end
def test_a_cluster_opens(place, end, source):
    names = ["tables.backup"] if source == "backup" else ["node", "other"]
    unpack(place, f"{end}_cluster", *names, python="3.11" if end == "killed" else "3.15")
    head = place.start(*HEAD, *(["--restore", *names] if source == "backup" else []))
    start(place, "other", "--join", head["address"], "--keys", "none")
    check_program(place, "cluster", end)


@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="the test needs PyTorch")
@each_end
def test_the_tensors_of_states_and_of_logged_arguments_open(place, end):
    extract(place, f"{end}_tensors", "durable", release="0_6")
    program = (HERE / "release_0_6_tensors.py").read_text()
    in_state = {
        "weight": ["Parameter", [1.0, 2.0], True],
        "gradient": [2.0, 4.0],
        "tied": [True, [[3.0, 4.0]]],
        "views": [[0, 1, -1, 3, 4, 5], [0, 1, -1, 3], [[-1, 3], [4, 5]]],
        "labelled": ["torch.bfloat16", [5.0, 6.0], "cm"],
        "column": [[1.0, 5.0, 9.0], [4]],
        "large": [5000] * 4,
    }
    # Release 0.6 has sent an argument without its gradient, and its views as separate tensors.
    views = [[0, 1, -1, 3, 4, 5], [0, 1, 2, 3], [[2, 3], [4, 5]]]
    assert json.loads(place.drive(program, "read", end, env=LOCAL)) == {
        "state": in_state,
        "key": in_state,
        "replay": in_state | {"gradient": None, "views": views},
    }
