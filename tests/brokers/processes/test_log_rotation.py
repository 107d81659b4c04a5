"""Tests the format and rotation of a persistent node's log files."""

import errno
import os
import re
from pathlib import Path

import pytest

from zray.brokers.node_process import _last_line
from zray.brokers.processes import log_rotation
from zray.brokers.processes.log_rotation import OutputLog, rotate_log


def test_lines_are_written_with_time_and_label(tmp_path: Path) -> None:
    log = OutputLog(str(tmp_path))
    log.write([("f 12", False, "hello"), ("g 13", True, "bad \udcff")])
    log.close()
    first, second = (tmp_path / "workers.log").read_text().splitlines()
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d \(f 12\) hello", first)
    assert second.endswith("(g 13) bad ?")


def test_a_restarted_node_appends_to_its_log(tmp_path: Path) -> None:
    for word in ("one", "two"):
        log = OutputLog(str(tmp_path))
        log.write([("f 1", False, word)])
        log.close()
    assert [line.split()[-1] for line in (tmp_path / "workers.log").read_text().splitlines()] == [
        "one",
        "two",
    ]


@pytest.mark.reaches("LOG_BYTES_MAX")
def test_rotation_keeps_only_two_files(tmp_path: Path) -> None:
    log = OutputLog(str(tmp_path), max_bytes=1000)
    for number in range(200):
        log.write([("f 1", False, f"line {number}")])
    log.close()
    assert {path.name for path in tmp_path.iterdir()} == {"workers.log", "workers.log.1"}
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 2200
    kept = (tmp_path / "workers.log.1").read_text() + (tmp_path / "workers.log").read_text()
    assert kept.splitlines()[-1].endswith("line 199")


def test_logging_continues_if_a_new_file_cannot_be_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = OutputLog(str(tmp_path), max_bytes=100)

    def full(*_arguments: object, **_named: object) -> None:
        raise OSError(errno.EMFILE, "no descriptor is left")

    with monkeypatch.context() as patch:
        patch.setattr(log_rotation, "open", full, raising=False)
        for number in range(5):
            log.write([("f 1", False, f"line {number}")])
    log.write([("f 1", False, "line 5")])
    log.write([("f 1", False, "line 6")])
    log.close()
    kept = (tmp_path / "workers.log.1").read_text() + (tmp_path / "workers.log").read_text()
    assert [line.split()[-1] for line in kept.splitlines()] == list("0123456")


def test_a_log_is_rotated_while_another_writer_has_it_open(tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    writer = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.write(writer, b"x" * 100 + b"\n")
    rotate_log(str(path), max_bytes=200)
    assert path.stat().st_size == 101
    rotate_log(str(path), max_bytes=100)
    os.write(writer, b"next\n")
    os.close(writer)
    assert path.read_bytes() == b"next\n"
    assert (tmp_path / "node.log.1").stat().st_size == 101


@pytest.mark.reaches("brokers.processes.log_rotation._TAIL_BYTES")
def test_a_log_keeps_its_last_lines_if_a_full_disk_prevents_rotation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "node.log"
    path.write_bytes(b"first\n" + b"x" * (1 << 20) + b"\nlast\n")

    def fails(_source: str, target: str) -> None:
        Path(target).write_bytes(b"fir")
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(log_rotation.shutil, "copyfile", fails)
    rotate_log(str(path), max_bytes=1 << 20)
    *_lines, last, note = path.read_text().splitlines()
    assert last == "", "the text is on its own line"
    assert "last\n" in path.read_text()
    assert "No space left" in note
    assert path.stat().st_size < 1 << 17
    assert not (tmp_path / "node.log.1").exists()


@pytest.mark.reaches("brokers.node_process._LAST_LINE_MAX", 6)
def test_the_error_of_a_failed_start_shows_that_the_last_line_is_truncated(tmp_path):
    (tmp_path / "node.log").write_text("first\nthe last line\n\n")
    assert _last_line(str(tmp_path)) == ", and its log ends with: the l…"
