"""Tests that the arguments, journals and checkpoints of release 0.1 can still be read.

release_0_1_writer.py wrote the fixtures with that release. Never write them again with a later one.
"""

import lzma
from pathlib import Path

import msgpack
import numpy as np
import pytest

import zray
from tests.stored_data import supply_source_here
from zray.actor import ActorHandle
from zray.actors.values import ValueIO
from zray.cli import replay
from zray.client import global_state
from zray.protocol import arguments, outcome
from zray.protocol.arguments import UNKNOWN_ITEM, unpack_record
from zray.serialization import blob

pytestmark = [pytest.mark.mandatory, pytest.mark.introspection]

HERE = Path(__file__).parent
FIXTURE = msgpack.unpackb(
    lzma.decompress((HERE / "release_0_1_arguments.xz").read_bytes()), strict_map_key=False
)
NAMES = {object_id: name for name, object_id in FIXTURE["ids"].items()}
LARGE = np.ones(20_000)

CALLS = {
    "plain": ((1, "a"), {"key": None}, []),
    "array table": ((5, np.arange(3.0)), {"key": np.ones((2, 2), "i2")}, []),
    "small template": ((np.full(4, 2),), {}, []),
    "large template": ((np.full(600, 2),), {}, []),
    "own value": (("Point(2, p)",), {}, []),
    "own value among others": (("a", "Point(2, p)"), {}, []),
    "handle": (("<actor>", 1), {}, []),
    "refs in a list": ((["<small>", "<text>"],), {}, ["small", "text"]),
    "ref in a dict": (({"ref": "<large>"},), {}, ["large"]),
    "one spliced": ((7,), {}, ["small"]),
    "two spliced": ((7, 1, "seven"), {}, ["small", "text"]),
    "resolved": ((LARGE, 2), {"key": 7}, ["large", "small"]),
    "stored": ((np.ones(50_000), 7), {}, ["small"]),
    "parcel part": ((np.full(4000, 19),), {}, []),
    "value in a parcel": ((bytes([119]) * 40_000,), {}, ["middle"]),
    "negative position": ((["<late>"],), {}, ["late"]),
    "named": ((3,), {}, []),
    "named with refs": ((LARGE, ["<text>"]), {}, ["large", "text"]),
}
"""The args, the kwargs and the lineage references of each call."""
TASK_NAMES = {"named": "rollout 7", "named with refs": "rollout 8"}
MAPS = {
    "plain map": ([1, "a", None], {}),
    "mutable map": ([[1], {"a": np.arange(2)}], {}),
    "map of refs": ([7, 5, LARGE], {0: ["small"], 2: ["large"]}),
    "map with nested refs": ([["<text>"], 5], {UNKNOWN_ITEM: ["text"]}),
    "stored map": ([np.ones(150_000), np.zeros(2)], {}),
}


class RecordedValues(ValueIO):
    """Reads stored objects from the fixture, because their node is gone."""

    def fetch(self, identity, found, writable=False, part=None):
        if found[0] not in outcome.VALUES:
            found = FIXTURE["stored"][identity][part.start if part else 0]
            assert not part or part.nbytes in (0, len(found))
        return blob.decode(found, writable=writable)

    def acquire(self, _identities):
        return {}


@pytest.fixture(scope="module")
def runtime(node):
    """Return a driver whose node has the functions and classes of the recorded program."""
    for identity, code in FIXTURE["code"].items():
        global_state.runtime().functions.put(identity, code)
    global_state.runtime().sender.flush()
    return global_state.runtime()


@pytest.fixture(autouse=True)
def _source(monkeypatch):
    supply_source_here(monkeypatch, (HERE / "release_0_1_writer.py").read_text())


def comparable(value):
    if isinstance(value, zray.ObjectRef):
        return f"<{NAMES[value.id]}>"
    if isinstance(value, ActorHandle):
        return comparable(value._ref)
    if isinstance(value, np.ndarray):
        return value.dtype.str, value.flags.writeable, value.tolist()
    if isinstance(value, dict):
        return {key: comparable(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return type(value)(map(comparable, value))
    return repr(value) if type(value).__name__ == "Point" else value


def lineage(payload, *, is_map):
    found = arguments.references_in_batch(payload, is_map=is_map)
    return {item: sorted(NAMES[each] for each in object_ids) for item, object_ids in found}


def test_every_recorded_batch_is_checked():
    assert FIXTURE["batches"].keys() == CALLS.keys() | MAPS.keys()


@pytest.mark.parametrize("writable", [False, True])
@pytest.mark.parametrize("form", CALLS)
def test_a_call_has_its_values_name_and_lineage(runtime, form, writable):
    args, kwargs, references = CALLS[form]
    stored = FIXTURE["batches"][form]
    # A restarted actor converts the arguments of its unfinished tasks to the current format.
    for data in (stored, unpack_record(stored).pack()):
        found = RecordedValues(runtime).load_arguments(data, writable)
        assert comparable(found) == comparable((args, kwargs))
        assert arguments.task_name([data], 0) == TASK_NAMES.get(form, "")
        assert lineage(msgpack.packb([data]), is_map=False).get(0, []) == references


@pytest.mark.parametrize("form", MAPS)
def test_a_map_has_its_items_and_lineage(runtime, form):
    items, references = MAPS[form]
    data = FIXTURE["batches"][form]
    assert comparable(RecordedValues(runtime).load_items(data)) == comparable(tuple(items))
    assert lineage(data, is_map=True) == references


def test_a_negative_position_is_the_value_of_a_nested_reference():
    record = unpack_record(FIXTURE["batches"]["negative position"])
    assert not record.entries
    assert blob.decode(record.nested[FIXTURE["ids"]["late"]]) == 9


def test_an_exported_journal_replays(runtime, capsys):
    """The replay runs in a session, because an export lacks the classes of the arguments."""
    journal = str(HERE / "format_1_release_0_1.journal")
    assert replay.replay(journal, None, replay.ReplayRequest()) == 0
    printed = capsys.readouterr().out
    for call in (
        "0 __init__(array([0, 1])) -> None",
        "1 note(array([0, 1, 2, 3])) -> '6'",
        "998, 999]), weights=array([[1., 1., 1.],",
        "3 note(Point(1, p)) -> 'Point(1, p)'",
        "4 note(7) -> '7'",
        "5 note('x', 2, key=array([0, 1, 2, 3, 4])) -> '10'",
    ):
        assert call in printed
    assert "result differs" not in printed
    assert "seen=[[0, 1], '6', '499500', '6', 'Point(1, p)', '7'" in printed
