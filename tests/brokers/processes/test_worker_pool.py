"""Tests how a node kills a worker and describes its exit status."""

import contextlib
import os
import signal
import subprocess
from unittest.mock import Mock

import pytest

from tests.knobs import shrunk
from zray.brokers.processes.worker_pool import WorkerPool, WorkerProcess, describe_exit
from zray.brokers.processes.zygote_process import NoZygote
from zray.net.unix_stream import Channel
from zray.protocol import messages
from zray.protocol.codec import encode


@pytest.mark.parametrize("number", range(1, signal.SIGRTMAX + 1))
def test_every_signal_has_a_name(number: int) -> None:
    assert "SIG" in describe_exit(number)


def test_a_real_time_signal_is_reported_by_number_and_name() -> None:
    assert describe_exit(signal.SIGRTMIN + 6) == (
        f"it was killed by signal {signal.SIGRTMIN + 6} (SIGRTMIN+6)"
    )


def test_a_nonzero_exit_status_is_reported_with_the_last_output_line() -> None:
    assert describe_exit(3 << 8, "no such device") == (
        'it exited with status 3, and its last line was "no such device"'
    )
    assert describe_exit(3 << 8) == "it exited with status 3"
    assert describe_exit(0, "done") == "it exited with status 0"
    assert describe_exit(None, "done") == "its connection closed"


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_a_kill_before_the_zygote_reports_the_pid_is_delivered_afterwards(is_forgotten):
    """A worker can connect and host an actor while the zygote still waits for a CPU."""
    zygote, readers = NoZygote(), {}
    workers = WorkerPool(
        zygote,
        node=b"node" + bytes(4),
        watch=readers.__setitem__,
        unwatch=readers.pop,
        on_lines=Mock(),
        on_partial_line=Mock(),
        on_forked=Mock(),
        on_preloaded=Mock(),
    )
    with contextlib.ExitStack() as cleanup:
        zygote_end = Channel(zygote._theirs)
        cleanup.callback(zygote_end.close)
        cleanup.callback(workers.close)
        child = cleanup.enter_context(subprocess.Popen(["cat"], stdin=subprocess.PIPE))
        worker = workers.fork(())
        cleanup.callback(workers.forget, worker.process)

        workers.kill(worker.process)
        if is_forgotten:
            workers.forget(worker.process)
        zygote_end.send(encode(messages.Forked(worker.process, child.pid)))
        readers[workers.channel.fileno()]()

        assert child.wait(30) == -signal.SIGKILL
        assert worker.killed


@pytest.mark.reaches("brokers.processes.worker_pool._LAST_LINE_MAX", 5)
def test_a_long_last_line_is_cut_with_an_ellipsis() -> None:
    assert describe_exit(1 << 8, "Error: why").endswith('its last line was "Error…"')


@pytest.mark.reaches("brokers.processes.worker_pool._PIPE_READS_MAX", 2)
def test_output_beyond_the_reads_of_one_turn_stays_in_the_pipe() -> None:
    pool, (reader, writer) = Mock(), os.pipe2(os.O_NONBLOCK)
    try:
        os.write(writer, b"a\nb\nc\n")
        with shrunk({"brokers.processes.worker_pool._LINE_BYTES_MAX": 2}):
            WorkerPool._read_available(pool, WorkerProcess(b"", (), (reader, writer)), reader)
        assert [line for call in pool._emit_lines.call_args_list for line in call.args[2]] == [
            "a",
            "b",
        ]
        assert os.read(reader, 100) == b"c\n"
    finally:
        os.close(reader)
        os.close(writer)
