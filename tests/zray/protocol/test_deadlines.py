"""A deadline on the wire."""

from zray.protocol.arguments import ArgumentRecord, unpack_record
from zray.protocol.deadlines import is_deadline, local_time
from zray.protocol.packing import packb, unpackb


def test_only_the_submitters_node_reads_its_clock():
    deadline = (b"here", 1e6, 2.0)
    assert local_time(deadline, b"here", 50.0) == 1e6
    assert local_time(deadline, b"there", 50.0) == 52.0


def test_a_deadline_survives_packing_and_others_are_recognized():
    deadline = (b"here", 1e6, 2.0)
    packed = ArgumentRecord(b"values", {}, {}, "", deadline).pack()
    assert unpack_record(packed).deadline == [*deadline]
    assert is_deadline(unpackb(packb(deadline)))
    assert not any(map(is_deadline, (None, [], [b"here", "1", 2.0], [b"here", 1.0, 2.0, 3.0])))
