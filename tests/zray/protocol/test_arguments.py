"""Tests the argument record: its bytes, and what the node reads from them."""

import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.argument_records import record, stored_call
from zray.errors import RemoteProtocolError
from zray.protocol import arguments, outcome
from zray.protocol.arguments import UNKNOWN_ITEM, ArgumentRecord, StoredValues, unpack_record
from zray.protocol.packing import packb

FIRST, SECOND, THIRD, SLAB = (bytes([letter]) * 16 for letter in b"abcd")
VALUES, SMALL = pickle.dumps((None, 2), 5), pickle.dumps(1, 5)
PLACE = outcome.stored(4096, 100_000)

object_ids = st.binary(min_size=16, max_size=16)
outcomes = st.sampled_from([SMALL, PLACE, outcome.REMOTE_OUTCOME])
sizes = st.integers(0, 1 << 40)
records = st.builds(
    ArgumentRecord,
    st.just(VALUES) | st.builds(StoredValues, object_ids, outcomes, sizes, sizes),
    st.dictionaries(st.integers(0, 300) | st.text(), st.tuples(st.none() | object_ids, outcomes)),
    st.dictionaries(object_ids, st.none() | outcomes),
    st.text(max_size=300),
    st.sampled_from([None, [b"node", 5.0, 1.0]]),
    st.sampled_from([None, [b"family", 3, [b"task"], True, False]]),
)


def references(*calls):
    return arguments.references_in_batch(packb(calls), is_map=False)


@given(records)
def test_a_record_survives_a_round_trip(sent):
    found = unpack_record(sent.pack())
    entries = {position: tuple(entry) for position, entry in found.entries.items()}
    assert found._replace(entries=entries) == sent
    assert type(found.values) is type(sent.values)
    assert arguments.task_name([sent.pack()], 0) == sent.name


def test_inline_values_alone_are_sent_bare():
    assert record(VALUES).pack() == VALUES
    assert unpack_record(VALUES) == record(VALUES)
    assert arguments.stored_inputs(VALUES) == arguments.stored_inputs(b"") == {}


def test_the_layout_is_stable():
    """Lineage logs and journals store these bytes."""
    packed = ArgumentRecord(b"\x80v", {0: (b"i", b"o")}, {b"n": None}, "t").pack()
    assert packed == b"\x09\x94\xc4\x02\x80v\x81\x00\x92\xc4\x01i\xc4\x01o\x81\xc4\x01n\xc0\xa1t"


def test_dependencies_are_the_stored_and_the_nested_objects():
    entries = {0: (FIRST, SMALL), 1: (None, SMALL), "key": (SECOND, outcome.REMOTE_OUTCOME)}
    packed = ArgumentRecord(StoredValues(SLAB, PLACE, 64, 9), entries, {THIRD: None}, "x").pack()
    assert arguments.stored_inputs(packed) == {SECOND: outcome.REMOTE_OUTCOME, SLAB: PLACE}
    assert arguments.dependencies(packed) == (SECOND, SLAB, THIRD)


def test_the_lineage_names_each_reference_once_and_no_array_or_slab():
    entries = {0: (FIRST, SMALL), 1: (None, SMALL), 2: (FIRST, SMALL)}
    taking = record(VALUES, entries, [SECOND]).pack()
    assert references(VALUES, stored_call(SLAB, PLACE), taking) == [(2, [FIRST, SECOND])]


def test_references_nested_in_a_map_belong_to_no_single_item():
    payload = record(VALUES, nested=[FIRST]).pack()
    assert arguments.references_in_batch(payload, is_map=True) == [(UNKNOWN_ITEM, [FIRST])]


@pytest.mark.parametrize(
    "payload",
    [b"", b"\xc1", packb(7), packb([7]), packb([b"\x05\xc1"]), packb([b"\x09" + packb([])])],
)
def test_a_malformed_batch_is_refused(payload):
    with pytest.raises(RemoteProtocolError, match="malformed batch"):
        arguments.references_in_batch(payload, is_map=False)
    assert arguments.references_in_row([0, 1, 1, 0, 1, 0], payload) is None


@given(st.sampled_from([0x04, 0x05, 0x08, outcome.RECORD, 0x91]), st.binary(max_size=20))
def test_reading_the_name_of_malformed_arguments_never_raises(tag, rest):
    data = bytes([tag]) + rest
    assert type(arguments.task_name([data], 0)) is str
    assert type(arguments.task_name(arguments.calls_in(data), 0)) is str


@pytest.mark.parametrize("values", [b"\x80\x05N.", b"\x01" + bytes(100_000), b""], ids=len)
def test_bare_values_need_no_reader_of_old_formats(values: bytes, monkeypatch) -> None:
    monkeypatch.delattr("zray.compat.legacy_arguments.record_fields")
    assert unpack_record(values) == ArgumentRecord(values, {}, {})
