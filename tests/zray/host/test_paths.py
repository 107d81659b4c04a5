"""Tests that file names that are not UTF-8 round-trip through messages."""

import os

import pytest

from zray.host import paths
from zray.protocol import packing

ODD = os.fsdecode(b"/data/na\xffme")


@pytest.mark.parametrize("name", ["/data/name", "/data/\u00e9t\u00e9", "", ODD])
def test_any_name_round_trips_through_a_message(name: str) -> None:
    carried = packing.unpackb(packing.packb(paths.to_portable(name)))
    assert paths.from_portable(carried) == name


def test_a_utf8_name_is_sent_unchanged() -> None:
    assert paths.to_portable("/data/name") == "/data/name"


def test_a_non_utf8_name_is_shown_escaped() -> None:
    assert not paths.is_utf8(ODD)
    assert paths.printable(ODD) == "/data/na\\udcffme"
