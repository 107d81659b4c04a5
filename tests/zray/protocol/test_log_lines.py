"""Tests named() and split(), which add and remove the name prefix of a log line."""

from __future__ import annotations

import pytest

from zray.protocol.log_lines import name_prefix, split


@pytest.mark.parametrize("text", ["", "words", "\x1f", "\x1ea\x1fb"])
def test_a_line_is_split_into_its_name_and_its_text(text: str) -> None:
    assert split(name_prefix("f") + text) == ("f", text)


@pytest.mark.parametrize("line", ["", "words", "\x1ewithout an end", "\x1f"])
def test_a_line_without_a_name_stays_as_it_is(line: str) -> None:
    assert split(line) == ("", line)


def test_separators_in_a_name_are_replaced_by_spaces() -> None:
    assert split(name_prefix("a\nb\x1fc\x1e") + "text") == ("a b c", "text")
