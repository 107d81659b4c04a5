"""Tests the stored format of records and its compatibility across releases."""

import msgpack
import pytest

from zray.brokers.gcs.records import ActorRecord, JobRecord, LeaseSettings, NodeRecord
from zray.errors import GcsError


def test_a_record_with_an_unknown_schema_is_rejected():
    with pytest.raises(GcsError, match="schema 99"):
        JobRecord.unpack(msgpack.packb([99, b"job"]))


def test_a_record_is_a_msgpack_array_with_its_schema_first():
    assert msgpack.unpackb(JobRecord(b"job", entrypoint="main.py").pack())[:5] == [
        3,
        b"job",
        b"",
        0,
        "main.py",
    ]


def test_one_field_is_read_without_the_others():
    record = ActorRecord(bytes(16), b"c", name="counter", state="restarting", options={"a": [1]})
    assert ActorRecord.unpack(record.pack()) == record
    packed = record.pack()
    assert ActorRecord.field_of(packed, "state") == "restarting"
    assert ActorRecord.field_of(packed, "options") == {"a": [1]}


def test_stored_nodes_of_both_schemas_and_lease_settings_are_read():
    fields = b"\xc4\x01n\x80\x80\x80\xa0\x00\x00\xa5alive\x01\xa4node\xc4\x00\x90"
    first = NodeRecord.unpack(b"\x9d\x01" + fields)
    assert (first.incarnation, first.lease_s, first.grace_s) == (1, 2.0, 10.0)
    second = NodeRecord.unpack(b"\x9f\x02" + fields + b"\x05\x3c")
    assert (second.incarnation, second.lease_s, second.grace_s) == (1, 5, 60)
    assert LeaseSettings.unpack(b"\x93\x01\x05\x3c") == LeaseSettings(lease_s=5, grace_s=60)
