"""Tests the streams on which a node relays messages to its processes."""

import errno
import os
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from zray.net.fds import is_scarce
from zray.net.relay_sender import RelaySender

NODE, PROCESS = b"nodenode", b"process1"


@pytest.fixture
def listener(tmp_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as made:
        made.bind(str(tmp_path / "p.e"))
        made.listen()
        made.settimeout(10)
        yield made


def test_messages_wait_in_order_for_a_free_descriptor(
    listener: socket.socket, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def none_left(*_arguments: object) -> socket.socket:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    ways = RelaySender(NODE, b"secret", b"header")
    endpoint = f"ipc://{tmp_path / 'p'}"
    with monkeypatch.context() as patched:
        patched.setattr("zray.net.unix_stream.socket.socket", none_left)
        assert ways.send(PROCESS, endpoint, [b"first"])
        ways.retry()
        assert ways.send(PROCESS, endpoint, [b"second"])
    waiting = ways.backlog_bytes(PROCESS)
    assert waiting
    ways.retry()
    assert ways.backlog_bytes(PROCESS) == 0
    stream, _address = listener.accept()
    with stream:
        stream.settimeout(10)
        received = b""
        while len(received) < waiting:
            received += stream.recv(4096)
        assert received.index(b"first") < received.index(b"second")
    ways.close()


def test_a_callback_runs_only_after_earlier_messages_are_written_to_the_socket(
    listener: socket.socket, tmp_path: Path
) -> None:
    ways = RelaySender(NODE, b"secret", b"header")
    happened: list[str] = []
    ways.call_when_flushed(PROCESS, lambda: happened.append("nothing waits"))
    assert ways.send(PROCESS, f"ipc://{tmp_path / 'p'}", [bytes(1 << 22)])
    ways.call_when_flushed(PROCESS, lambda: happened.append("all is taken"))
    ways.serve()
    assert happened == ["nothing waits"]
    stream, _address = listener.accept()
    with stream:
        stream.setblocking(False)
        while ways.backlog_bytes(PROCESS):
            assert happened == ["nothing waits"]
            assert stream.recv(1 << 20)
            ways.serve()
    assert happened == ["nothing waits", "all is taken"]
    ways.close()


def test_a_process_that_is_gone_is_not_waited_for(tmp_path: Path) -> None:
    ways = RelaySender(NODE, b"secret", b"header")
    assert not ways.send(PROCESS, f"ipc://{tmp_path / 'nobody'}", [b"first"])
    ways.close()


def test_descriptor_scarcity_is_detected_from_the_descriptor_number(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for limit, reserve, last in ((20_000, 256, 19_743), (256, 256, 191), (256, 64, 239)):
        monkeypatch.setattr("resource.getrlimit", lambda _what, limit=limit: (limit, limit))
        assert not is_scarce(last, reserve)
        assert is_scarce(last + 1, reserve)
