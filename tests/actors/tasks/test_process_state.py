"""Tests that a worker detects and undoes a task's changes to process state."""

import os
import pickle
import resource
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from zray.actors.tasks.process_state import ProcessState

WATCHED = (
    *((os, name) for name in ("chdir", "fchdir", "umask", "close", "closerange", "dup2")),
    *((signal, name) for name in ("pthread_sigmask", "signal", "alarm", "setitimer")),
    *((resource, "setrlimit"), (socket, "setdefaulttimeout")),
)


@pytest.fixture
def told() -> list[str]:
    """Return a list that records each notification of an imminent change."""
    return []


@pytest.fixture
def surroundings(told: list[str]) -> Iterator[ProcessState]:
    before = [
        (home, name, getattr(home, name))
        for module, name in WATCHED
        for home in {module, sys.modules[getattr(module, name).__module__]}
        if hasattr(home, name)
    ]
    made = ProcessState(lambda: told.append("changes"))
    made.install()
    yield made
    for module, name, function in before:
        setattr(module, name, function)


def _umask() -> int:
    """Return the umask without setting it."""
    with open("/proc/self/status") as status:
        return next(int(line.split()[1], 8) for line in status if line.startswith("Umask:"))


def _lower_limit() -> None:
    resource.setrlimit(resource.RLIMIT_NOFILE, (100, 100))


CHANGES: dict[str, tuple[Callable[[], object], Callable[[], object]]] = {
    "folder": (lambda: os.chdir("/"), os.getcwd),
    "umask": (lambda: os.umask(0o007), _umask),
    "blocked signals": (
        lambda: signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1}),
        lambda: signal.pthread_sigmask(signal.SIG_BLOCK, ()),
    ),
    "handler of a cancel": (
        lambda: signal.signal(signal.SIGUSR2, signal.SIG_IGN),
        lambda: signal.getsignal(signal.SIGUSR2),
    ),
    "limit": (_lower_limit, lambda: resource.getrlimit(resource.RLIMIT_NOFILE)),
    "timeout": (lambda: socket.setdefaulttimeout(0.5), socket.getdefaulttimeout),
}


@pytest.mark.parametrize("what", CHANGES)
def test_a_change_is_reported_once_and_undone(
    what: str, surroundings: ProcessState, told: list[str]
) -> None:
    change, look = CHANGES[what]
    before = look()
    surroundings.commit()  # Reading the state counts as a change, and so does the test harness.
    told.clear()
    change()
    changed = look()
    change()
    assert changed != before
    assert told == ["changes"]
    assert surroundings.restore() == []
    assert not surroundings.changed
    assert look() == before


def test_changes_made_during_an_import_are_kept(surroundings: ProcessState, tmp_path: Path) -> None:
    before = os.getcwd()
    os.chdir(tmp_path)
    surroundings.commit()
    os.chdir("/")
    surroundings.restore()
    assert os.getcwd() == str(tmp_path)
    os.chdir(before)


def test_a_closed_standard_stream_is_reopened(surroundings: ProcessState) -> None:
    before = os.fstat(0)
    os.close(0)
    assert os.open(os.devnull, os.O_WRONLY) == 0, "the next file reuses the descriptor"
    assert surroundings.restore() == []
    assert os.path.samestat(os.fstat(0), before)


def test_a_task_that_silences_itself_does_not_silence_the_next(
    surroundings: ProcessState, monkeypatch: pytest.MonkeyPatch
) -> None:
    out = sys.stdout
    monkeypatch.setattr(sys, "stdout", None)
    surroundings.restore_streams()
    assert sys.stdout is out


def test_a_limit_that_was_raised_stays(surroundings: ProcessState) -> None:
    before = resource.getrlimit(resource.RLIMIT_CORE)
    if before[1] != resource.RLIM_INFINITY and before[0] >= before[1]:
        pytest.skip("the resource limit cannot be raised here")
    resource.setrlimit(resource.RLIMIT_CORE, (0, before[1]))
    surroundings.commit()
    resource.setrlimit(resource.RLIMIT_CORE, (4096, before[1]))
    surroundings.restore()
    assert resource.getrlimit(resource.RLIMIT_CORE)[0] == 4096
    resource.setrlimit(resource.RLIMIT_CORE, before)


def test_a_wrapped_function_raises_its_usual_errors(surroundings: ProcessState) -> None:
    with pytest.raises(FileNotFoundError):
        os.chdir("/no/such/folder")
    with pytest.raises(TypeError):
        os.umask()  # type: ignore[call-arg]
    surroundings.restore()


def test_a_wrapped_function_unpickles_under_either_module_name(surroundings: ProcessState) -> None:
    assert pickle.loads(pickle.dumps(os.chdir)) is os.chdir
    assert pickle.loads(b"cposix\nchdir\n.") is os.chdir
    assert pickle.loads(b"c_socket\nsetdefaulttimeout\n.") is socket.setdefaulttimeout
