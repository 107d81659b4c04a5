"""Tests that a node's log timestamps each line and survives a full disk."""

import os
import re
import sys
import traceback
from pathlib import Path

import pytest

from zray.host.log_stream import LogStream


def without_timestamps(text):
    pattern = r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d (.*)"
    return [re.fullmatch(pattern, line)[1] for line in text.splitlines()]


def test_lines_lost_to_a_full_disk_are_reported_once_there_is_space(
    tmp_path: Path,
) -> None:
    # Use /dev/full, because a file size limit would also apply to this process's own output.
    descriptor = os.open("/dev/full", os.O_WRONLY)
    stream = LogStream(descriptor)
    print("lost", file=stream, flush=True)
    try:
        raise ValueError("lost as well")
    except ValueError:
        traceback.print_exc(file=stream)
    lost = stream.lost
    assert lost >= 2
    log = tmp_path / "log"
    room = os.open(log, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.dup2(room, descriptor)
    print("room \udcff", file=stream, flush=True)
    notice = f"({lost} lines of this log are lost: it could not be written)"
    assert without_timestamps(log.read_text()) == [notice, "room \\udcff"]
    assert stream.lost == 0
    os.close(room)
    os.close(descriptor)


def test_a_log_stream_can_replace_a_standard_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    reader, writer = os.pipe()
    monkeypatch.setattr(sys, "stdout", LogStream(writer))
    print("one", 2, sep="\n", flush=True)
    print("three", end="")
    sys.stdout.flush()
    assert sys.stdout.fileno() == writer
    os.close(writer)
    with open(reader, encoding="utf-8") as found:
        assert without_timestamps(found.read()) == ["one", "2", "three"]
