"""Tests that pack_bytes() produces MessagePack that unpackb() reads."""

import pytest

from zray.protocol.packing import pack_bytes, packb, unpackb


@pytest.mark.parametrize("count", [0, 1, 15, 16, 300])
@pytest.mark.parametrize("length", [0, 255, 1024, 70_000])
def test_byte_lists_of_any_count_and_length_round_trip(count: int, length: int) -> None:
    values = [bytes([number % 256]) * (length + number % 3) for number in range(count)]
    assert unpackb(pack_bytes(values)) == values


def test_short_values_are_packed_exactly_as_by_packb() -> None:
    values = [b"short"] * 128
    assert pack_bytes(values) == packb(values)
