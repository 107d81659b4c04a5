"""Names of files that are not UTF-8, through messages and back."""

from __future__ import annotations

import os

import pytest

from zray.host import paths
from zray.protocol import packing

ODD = os.fsdecode(b"/data/na\xffme")


@pytest.mark.parametrize("name", ["/data/name", "/data/\u00e9t\u00e9", "", ODD])
def test_any_name_comes_back_from_a_message(name: str) -> None:
    carried = packing.unpackb(packing.packb(paths.to_portable(name)))
    assert paths.from_portable(carried) == name


def test_a_name_that_is_text_is_carried_as_it_is() -> None:
    assert paths.to_portable("/data/name") == "/data/name"


def test_a_name_that_is_not_text_is_shown_escaped() -> None:
    assert not paths.is_utf8(ODD)
    assert paths.printable(ODD) == "/data/na\\udcffme"
