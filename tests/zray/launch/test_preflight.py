"""Tests the checks and repairs of the process's state before init().

Tests that close streams or exhaust descriptors run in a subprocess.
"""

import subprocess
import sys
import textwrap
from types import SimpleNamespace

import pytest

from zray import errors
from zray.launch import preflight


def _run(program: str) -> str:
    """Run a program, check that it succeeds, and return its stderr."""
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program)],
        capture_output=True,
        text=True,
        timeout=30,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stderr


def test_closed_standard_streams_are_reopened_on_dev_null() -> None:
    _run(
        """
        import os
        from zray.launch.preflight import open_standard_streams
        os.close(0)
        os.close(2)
        open_standard_streams()
        nowhere = os.stat(os.devnull).st_rdev
        os._exit([os.fstat(each).st_rdev == nowhere for each in range(3)] != [True, False, True])
        """
    )


def test_a_nearly_full_descriptor_table_is_reported_with_its_limit() -> None:
    said = _run(
        """
        import resource, sys
        from zray import errors
        from zray.launch.preflight import require_free_descriptors
        require_free_descriptors()
        resource.setrlimit(resource.RLIMIT_NOFILE, (60, 60))
        held = [open("/dev/null") for _ in range(20)]
        try:
            require_free_descriptors()
        except errors.NodeStartError as error:
            print(error, file=sys.stderr)
        """
    )
    assert "may have 60" in said
    assert "ulimit -n" in said


@pytest.mark.parametrize("patched", ["threading", "select"])
def test_threads_of_gevent_are_refused_by_name(
    monkeypatch: pytest.MonkeyPatch, patched: str
) -> None:
    gevent = SimpleNamespace(is_module_patched=lambda name: name == patched)
    monkeypatch.setitem(sys.modules, "gevent.monkey", gevent)
    with pytest.raises(errors.NodeStartError, match="gevent"):
        preflight.refuse_green_threads()


def test_gevent_is_accepted_if_it_has_not_patched_threading_or_select(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gevent = SimpleNamespace(is_module_patched=lambda name: name == "socket")
    monkeypatch.setitem(sys.modules, "gevent.monkey", gevent)
    preflight.refuse_green_threads()


def test_threads_of_eventlet_are_refused_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    eventlet = SimpleNamespace(is_monkey_patched=lambda name: name == "thread")
    monkeypatch.setitem(sys.modules, "eventlet.patcher", eventlet)
    with pytest.raises(errors.NodeStartError, match="eventlet"):
        preflight.refuse_green_threads()


def test_a_free_threaded_python_is_refused_unless_the_variable_enables_the_gil(monkeypatch):
    monkeypatch.setattr(sys, "abiflags", "t")
    monkeypatch.delenv("PYTHON_GIL", raising=False)
    with pytest.raises(errors.NodeStartError, match="does not support free-threaded"):
        preflight.require_platform()
    monkeypatch.setenv("PYTHON_GIL", "1")
    preflight.require_platform()
