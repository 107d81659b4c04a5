"""A deadline on the wire."""

from zray.protocol.arguments import ArgumentRecord, unpack_record
from zray.protocol.deadlines import local_time


def test_only_the_submitters_node_reads_its_clock():
    deadline = (b"here", 1e6, 2.0)
    assert local_time(deadline, b"here", 50.0) == 1e6
    assert local_time(deadline, b"there", 50.0) == 52.0


def test_a_deadline_survives_packing():
    deadline = (b"here", 1e6, 2.0)
    packed = ArgumentRecord(b"values", {}, {}, "", deadline).pack()
    assert unpack_record(packed).deadline == [*deadline]
