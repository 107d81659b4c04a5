"""Tests the fragmentation and reassembly of GCS frames."""

import os

import pytest

from zray.brokers.gcs_client.frames import FRAGMENT_BYTES, FRAME_BYTES_MAX, Reassembler, split_frame
from zray.errors import RemoteProtocolError

LARGE = os.urandom(2 * FRAGMENT_BYTES + 7)


def joined(assembly: Reassembler, frame: bytes) -> list[bytes | None]:
    return [assembly.add(offset, len(frame), piece) for offset, piece in split_frame(frame)]


@pytest.mark.parametrize("frame", [b"", b"x", LARGE[:FRAGMENT_BYTES], LARGE])
def test_a_frame_is_complete_with_its_last_fragment(frame: bytes) -> None:
    assembly = Reassembler()
    for _ in range(2):
        *before, last = joined(assembly, frame)
        assert before == [None] * len(before)
        assert last == frame


@pytest.mark.reaches("brokers.gcs_client.frames.FRAGMENT_BYTES")
def test_an_abandoned_frame_leaves_no_fragments_behind() -> None:
    assembly, frame = Reassembler(), LARGE
    begun = list(split_frame(frame))[:2]
    for offset, piece in begun:
        assert assembly.add(offset, len(frame), piece) is None
    assert joined(assembly, frame)[-1] == frame
    for offset, piece in begun:
        assembly.add(offset, len(frame), piece)
    assert assembly.add(0, len(frame), begun[0][1]) is None
    assert assembly.add(*last_of(frame)) is None, "an earlier fragment is missing"


def test_a_short_frame_overtakes_a_long_one() -> None:
    assembly, frame = Reassembler(), LARGE
    *begun, last = split_frame(frame)
    for offset, piece in begun:
        assert assembly.add(offset, len(frame), piece) is None
    assert joined(assembly, b"short") == [b"short"]
    assert assembly.add(last[0], len(frame), last[1]) == frame


def last_of(frame: bytes) -> tuple[int, int, bytes]:
    offset, piece = list(split_frame(frame))[-1]
    return offset, len(frame), piece


@pytest.mark.parametrize(
    ("offset", "nbytes", "piece"),
    [
        (0, FRAME_BYTES_MAX + 1, b"x"),
        (-1, 5, b"x"),
        (5, 5, b"x"),
        (0, 5, b""),
        (0, -1, b"x"),
        ("0", 5, b"x"),
        (0, None, b"x"),
    ],
)
def test_an_invalid_fragment_is_rejected(offset: int, nbytes: int, piece: bytes) -> None:
    assembly = Reassembler()
    with pytest.raises(RemoteProtocolError):
        assembly.add(offset, nbytes, piece)
    assert joined(assembly, LARGE)[-1] == LARGE


@pytest.mark.reaches("brokers.gcs_client.frames.FRAME_BYTES_MAX", 10)
def test_an_oversized_frame_is_refused_at_its_first_fragment() -> None:
    assert Reassembler().add(0, 10, b"x") is None
    with pytest.raises(RemoteProtocolError):
        Reassembler().add(0, 11, b"x")
