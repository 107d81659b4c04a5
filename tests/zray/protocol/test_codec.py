"""Tests the encoding and validation of messages."""

import msgpack
import numpy as np
import pytest

from zray.errors import RemoteProtocolError
from zray.protocol import messages
from zray.protocol.codec import Decoder, encode, kind_of, kinds_of
from zray.protocol.rows import Report

DECODER = Decoder(kinds_of(messages.LocalMessage))
PROCESS, ACTOR = bytes(8), bytes(16)


def decode(message_type, *fields):
    return DECODER.decode(msgpack.packb([kind_of(message_type), *fields]))


def test_a_header_is_a_messagepack_array_of_the_kind_and_the_fields():
    assert msgpack.unpackb(encode(messages.KillActor(ACTOR, True))) == [48, ACTOR, True, False]


def test_a_receiver_ignores_unknown_trailing_fields():
    later = ["a later field", {"with": [1]}]
    assert decode(messages.KillActor, ACTOR, True, False, *later) == messages.KillActor(ACTOR, True)
    assert decode(messages.Blocked, *later) == messages.Blocked()
    finished = decode(messages.Finished, [[PROCESS, 1, 0, 2, 5, [1], None, *later]], 0.5, 0, *later)
    assert finished.reports == [Report(PROCESS, 1, 0, 2, 5, [1])]


def test_a_missing_field_needs_a_default():
    assert decode(messages.Finished, [[PROCESS, 1, 0, 2, 5]]).reports[0].usage is None
    with pytest.raises(RemoteProtocolError, match="KILL_ACTOR with malformed fields"):
        decode(messages.KillActor, ACTOR)


@pytest.mark.parametrize(
    ("message_type", "fields", "text"),
    [
        (messages.KillActor, [PROCESS, True], "KILL_ACTOR with a malformed field 'actor'"),
        (messages.KillActor, [ACTOR, 1], "field 'no_restart'"),
        (messages.Allocate, [0], "field 'nbytes'"),
        (messages.Free, [[1, 1 << 62]], "field 'offsets'"),
        (messages.DrainNode, [PROCESS, float("nan"), True], "field 'timeout_s'"),
        (messages.Submit, [[[0, 1, 2, 0, 3, 0, 0]]], "a batch of 2 has no items from 0 to 3"),
        (messages.Finished, [[[PROCESS, 1, 0, 2, 5, [2]]]], "the failed items"),
        (messages.Reconcile, [[[1, 0, 1 << 40]]], "has no items"),
        (messages.StealReply, [[[PROCESS, 1, 3, 3]]], "has no items"),
        (messages.Metrics, [[[2, "m", "", [], [1.0], [1.0]]]], "wrong number of values"),
    ],
)
def test_the_error_names_what_is_malformed(message_type, fields, text):
    with pytest.raises(RemoteProtocolError, match=text):
        decode(message_type, *fields)


def test_a_receiver_refuses_the_messages_of_another_channel():
    with pytest.raises(RemoteProtocolError, match="not a message for this receiver"):
        Decoder(kinds_of(messages.Control)).decode(encode(messages.Blocked()))


@pytest.mark.parametrize(
    "value",
    [b"\x91" * 100_000, b"\xa1\xff", b"\x81\x80\x01", b"\xdd\xff\xff\xff\xff", b"\xc1", b""],
    ids=["deep", "not UTF-8", "unhashable key", "huge", "reserved", "missing"],
)
def test_malformed_messagepack_raises_a_protocol_error(value):
    with pytest.raises(RemoteProtocolError):
        DECODER.decode(encode(messages.RpcReply(None, None))[:-1] + value)


def test_subclasses_of_builtin_types_are_sent_as_those_types():
    class Number(int):
        pass

    values = [np.str_("a"), np.bytes_(b"b"), np.float64(0.5), Number(3), {np.str_("k"): 1}]
    decoded = DECODER.decode(encode(messages.Kv("put", values)))
    assert decoded.arguments == ["a", b"b", 0.5, 3, {"k": 1}]
    with pytest.raises(TypeError, match="type object"):
        encode(messages.Kv("put", [object()]))
