"""Tests named() and split(), which add and remove the name prefix of a log line."""

import pytest

from zray.protocol.log_lines import LineBuffer, name_prefix, split


@pytest.mark.parametrize("text", ["", "words", "\x1f", "\x1ea\x1fb"])
def test_a_line_is_split_into_its_name_and_its_text(text: str) -> None:
    assert split(name_prefix("f") + text) == ("f", text)


@pytest.mark.parametrize("line", ["", "words", "\x1ewithout an end", "\x1f"])
def test_a_line_without_a_name_stays_as_it_is(line: str) -> None:
    assert split(line) == ("", line)


def test_separators_in_a_name_are_replaced_by_spaces() -> None:
    assert split(name_prefix("a\nb\x1fc\x1e") + "text") == ("a b c", "text")


def test_the_lines_do_not_depend_on_where_a_read_ends():
    text = "one\n\ntwó\nthree"
    data = text.encode()
    for cut in range(1, len(data)):
        buffer = LineBuffer(100)
        lines = buffer.feed(data[:cut]) + buffer.feed(data[cut:]) + buffer.flush()
        assert lines == text.splitlines()


def test_the_newline_of_a_flushed_line_adds_no_empty_line():
    buffer = LineBuffer(4)
    assert buffer.feed(b"ab") == []
    assert buffer.flush() == ["ab"]
    assert buffer.flush() == []
    assert buffer.feed(b"\n") == []
    assert buffer.feed(b"\ntoo long") == ["", "too long"]
    assert buffer.feed(b"\n\nc\n") == ["", "c"]
