"""Tests the fragmentation of large peer messages."""

import os

import pytest

from zray.errors import RemoteProtocolError
from zray.protocol.link_fragments import Reassembler, split_message
from zray.protocol.link_packets import Lane
from zray.protocol.link_streams import Message, SendStream


@pytest.mark.reaches("protocol.link_fragments._FRAGMENT_BYTES")
def test_messages_beyond_the_backlog_limit_arrive_whole_from_interleaved_lanes():
    stream, reassembler, arrived = SendStream(1000, 1000), Reassembler(), []
    sent = {lane: [b"header", os.urandom(3 << 20), b""] for lane in (Lane.WORK, Lane.GCS)}
    for lane, frames in sent.items():
        assert stream.enqueue_fragments(
            split_message(Message(frames[0], frames[1:], 0), lane), lane
        )
    assert stream.enqueue(Message(b"next", (), 600), Lane.WORK)
    while admitted := stream.on_ack(stream.sent):
        stream.check()
        arrived += [each.header or reassembler.add(each.payloads) for _, each in admitted]
    assert [*filter(None, arrived)] == [*sent.values(), b"next"]
    assert not stream.enqueue(Message(b"long", (), 1001), Lane.WORK)


@pytest.mark.parametrize("payloads", [[], [b"", b"x"], [b"\0\0", b"\xc1"], [b"\0\0", b"\x90"]])
def test_a_malformed_fragment_is_a_protocol_error(payloads):
    with pytest.raises(RemoteProtocolError):
        Reassembler().add(payloads)


@pytest.mark.reaches("protocol.link_streams.FRAGMENTED_BYTES_MAX", 1000)
def test_both_ends_refuse_a_message_whose_fragments_exceed_the_limit():
    stream, fragments = SendStream(1000), split_message(Message(bytes(1000), (), 0), Lane.WORK)
    assert not stream.enqueue_fragments(fragments, Lane.WORK)
    assert not stream.has_backlog
    with pytest.raises(RemoteProtocolError, match="exceed 1000 bytes"):
        Reassembler().add(fragments[0].payloads)
