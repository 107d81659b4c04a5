"""Tests where a node's directory is created, and the check whether its node is alive."""

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.waiting import wait_until
from zray import errors
from zray.launch import nodes
from zray.protocol.limits import IPC_PATH_BYTES_MAX

HOLDER = """
import sys, time
from zray.host import node_directory
lock = node_directory.lock(sys.argv[1])
print("holds", flush=True)
time.sleep(60)
"""


@pytest.fixture
def asked_nothing(monkeypatch: pytest.MonkeyPatch) -> pytest.MonkeyPatch:
    """Return a monkeypatch with ZRAY_TMPDIR unset."""
    monkeypatch.delenv("ZRAY_TMPDIR", raising=False)
    return monkeypatch


def _made_below(folder: str) -> bool:
    made = nodes.new_directory()
    try:
        return os.path.dirname(made) == folder
    finally:
        os.rmdir(made)


def test_a_node_directory_is_created_in_the_temporary_directory(
    asked_nothing: pytest.MonkeyPatch, run_folder: Path
) -> None:
    asked_nothing.setattr(tempfile, "tempdir", str(run_folder))
    assert _made_below(str(run_folder))


@pytest.mark.parametrize("name", ["x" * IPC_PATH_BYTES_MAX, os.fsdecode(b"na\xffme")])
def test_a_temporary_directory_unsuitable_for_sockets_is_skipped(
    asked_nothing: pytest.MonkeyPatch, run_folder: Path, name: str
) -> None:
    asked_nothing.setattr(tempfile, "tempdir", str(run_folder / name))
    asked_nothing.setenv("XDG_RUNTIME_DIR", str(run_folder))
    assert _made_below(str(run_folder))


def test_an_explicit_directory_is_used_or_rejected_by_name(
    asked_nothing: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    asked_nothing.setenv("ZRAY_TMPDIR", "/tmp/" + "y" * IPC_PATH_BYTES_MAX)
    with pytest.raises(errors.NodeStartError, match=r"yyy.*too long"):
        nodes.new_directory()
    (tmp_path / "file").touch()
    with pytest.raises(errors.NodeStartError, match="file"):
        nodes.new_directory(str(tmp_path / "file"))


def test_a_node_directory_is_an_absolute_path(
    monkeypatch: pytest.MonkeyPatch, run_folder: Path
) -> None:
    """The driver may change directory, and it passes the path to other processes."""
    monkeypatch.chdir(run_folder)
    made = Path(nodes.new_directory("here"))
    made.rmdir()
    assert made.parent == run_folder / "here"
    made.parent.rmdir()


def test_a_node_that_was_just_killed_is_not_alive(run_folder: Path) -> None:
    folder = tempfile.mkdtemp(dir=run_folder)
    assert not nodes.is_node_alive(folder)
    command = [sys.executable, "-c", HOLDER, folder]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"holds\n"
        assert nodes.is_node_alive(folder)
        os.kill(holder.pid, signal.SIGSTOP)
        assert nodes.is_node_alive(folder)
        os.kill(holder.pid, signal.SIGKILL)
        assert not nodes.is_node_alive(folder)
    wait_until(lambda: not nodes.is_node_alive(folder))


@pytest.mark.slow
def test_a_node_without_enough_memory_to_start_reports_that(run_folder: Path) -> None:
    program = """
import resource
import zray
resource.setrlimit(resource.RLIMIT_AS, (100 << 20, 100 << 20))
try:
    zray.init(address="local")
except zray.exceptions.NodeStartError as error:
    print(error)
"""
    done = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True
    )
    assert "emory" in done.stdout
