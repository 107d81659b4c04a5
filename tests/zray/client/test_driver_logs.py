"""Tests that worker output is written to whatever streams the driver has, or dropped."""

import io
import sys

from zray.client.console import write_lines
from zray.client.driver_logs import control_handlers
from zray.client.job_state import JobState
from zray.protocol import messages


def test_lines_go_to_the_stream_they_were_printed_to(capsys):
    lines = [("f 7", False, "one"), ("f 7", True, "two"), ("g 8", False, "three")]
    control_handlers(JobState())[messages.Log](messages.Log(lines))
    assert capsys.readouterr() == ("(f 7) one\n(g 8) three\n", "(f 7) two\n")


def test_an_unencodable_character_is_escaped():
    stream = io.TextIOWrapper(io.BytesIO(), "ascii")
    write_lines(stream, ["… and 2 more"])
    assert stream.buffer.getvalue() == b"\\u2026 and 2 more\n"


def test_a_closed_or_broken_stream_is_not_an_error():
    class Gone(io.StringIO):
        def flush(self):
            raise BrokenPipeError

    closed = io.StringIO()
    closed.close()
    for stream in (Gone(), closed, None):
        write_lines(stream, ["lost"])


def test_any_object_that_can_write_is_a_stream(monkeypatch):
    class Plain:
        text = ""

        def write(self, text):
            self.text += text

        def flush(self):
            return

    monkeypatch.setattr(sys, "stderr", Plain())
    write_lines(sys.stderr, ["shown"])
    assert sys.stderr.text == "shown\n"
