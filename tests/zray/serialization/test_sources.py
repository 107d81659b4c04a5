"""Texts of files: published once, shown where they are not, never in the way of code.

What    publish and bring, with a dict in the place of a cluster.
Never   starts a process.
"""

from __future__ import annotations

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
    """Stand for the cluster's memory; the process knows no text yet."""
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
    """Run a program whose functions are to travel by value."""
    path.write_text(text)
    names: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(text, str(path), "exec"), names)
    return names


def elsewhere(monkeypatch: pytest.MonkeyPatch, fetch: Callable[[bytes], bytes]) -> None:
    """Go on as a process that has seen none of it."""
    linecache.clearcache()
    monkeypatch.setattr(sources, "_texts", {})
    monkeypatch.setattr(sources, "_fetch", fetch)


def test_a_text_is_shown_where_its_file_is_not(
    kept: dict[bytes, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "program.py"
    text = "\n\ndef one():\n    return 1\n\ndef two():\n    return '\x0c\u2028'\n"
    names = run_file(path, text)
    data = functions.export([names["one"], names["two"]])[1]
    assert list(kept.values()) == [text.encode()], "one text for all code of a file"
    path.unlink()
    elsewhere(monkeypatch, kept.__getitem__)
    _one, two = functions.load(data)
    assert inspect.getsource(two) == "def two():\n    return '\x0c\u2028'\n"


def test_a_file_that_was_edited_and_run_again_is_published_anew(
    kept: dict[bytes, bytes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "program.py"
    functions.export(run_file(path, "def one():\n    return 1\n")["one"])
    monkeypatch.setattr(sources, "_RECHECK_S", 0.0)
    again = run_file(path, "def one():\n    return 'one, again'\n")["one"]
    os.utime(path, (0, 0))
    functions.export(again)
    assert len(kept) == 2


def test_code_runs_without_a_text_that_is_not_to_be_had(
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


def test_code_without_a_text_travels_all_the_same(kept: dict[bytes, bytes]) -> None:
    names: dict[str, Any] = {"__name__": "__main__"}
    exec("def one(): return 1", names)
    assert functions.load(functions.export(names["one"])[1])() == 1
    assert not kept
