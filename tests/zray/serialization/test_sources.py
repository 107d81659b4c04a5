"""Tests that source text is published once, and that code runs without it."""

import inspect
import linecache
import os
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from zray.errors import ClusterError
from zray.serialization import functions, sources


@pytest.fixture
def kept(monkeypatch: pytest.MonkeyPatch) -> dict[bytes, bytes]:
    """Return a fake GCS table of source texts, and reset this process's caches."""
    texts: dict[bytes, bytes] = {}
    monkeypatch.setattr(sources, "_texts", {})
    monkeypatch.setattr(sources, "_requested", {})
    monkeypatch.setattr(
        sources,
        "_current",
        lambda: SimpleNamespace(functions=SimpleNamespace(put=texts.__setitem__)),
    )
    return texts


def run_file(path: Path, text: str) -> dict[str, Any]:
    """Run a program whose functions will be pickled by value."""
    path.write_text(text)
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, str(path), "exec"), names)
    return names


def elsewhere(monkeypatch: pytest.MonkeyPatch, fetch: Callable[[bytes], bytes]) -> None:
    """Continue as a process that has not seen any source text."""
    linecache.clearcache()
    monkeypatch.setattr(sources, "_texts", {})
    monkeypatch.setattr(sources, "_fetch", fetch)


def test_source_is_available_without_its_file(
    kept: dict[bytes, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "program.py"
    text = "\n\ndef one():\n    return 1\n\ndef two():\n    return '\x0c\u2028'\n"
    names = run_file(path, text)
    data = functions.export([names["one"], names["two"]])[1]
    assert list(kept.values()) == [text.encode()], "all code of a file shares one source text"
    path.unlink()
    elsewhere(monkeypatch, kept.__getitem__)
    _one, two = functions.load(data)
    assert inspect.getsource(two) == "def two():\n    return '\x0c\u2028'\n"


def test_an_edited_file_is_published_again(
    kept: dict[bytes, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "program.py"
    functions.export(run_file(path, "def one():\n    return 1\n")["one"])
    monkeypatch.setattr(sources, "_RECHECK_S", 0.0)
    again = run_file(path, "def one():\n    return 'one, again'\n")["one"]
    os.utime(path, (0, 0))
    functions.export(again)
    assert len(kept) == 2


def test_code_runs_if_its_source_cannot_be_fetched(
    kept: dict[bytes, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def gone(_identity: bytes) -> bytes:
        raise ClusterError("nobody has it")

    data = functions.export(run_file(tmp_path / "program.py", "def one():\n    return 1\n")["one"])[
        1
    ]
    elsewhere(monkeypatch, gone)
    assert functions.load(data)() == 1


def test_a_program_that_came_through_a_pipe_is_not_read_again(
    kept: dict[bytes, bytes], tmp_path: Path
) -> None:
    pipe = tmp_path / "program"
    os.mkfifo(pipe)
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile("def one():\n    return 1\n", str(pipe), "exec"), names)
    assert functions.load(functions.export(names["one"])[1])() == 1
    assert not kept


def test_code_without_source_can_be_sent(kept: dict[bytes, bytes]) -> None:
    names: dict[str, Any] = {"__name__": "__main__"}
    exec("def one(): return 1", names)
    assert functions.load(functions.export(names["one"])[1])() == 1
    assert not kept
