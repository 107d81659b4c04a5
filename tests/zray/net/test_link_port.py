"""Tests that a node's direct port admits only a connection with a ticket that is still valid."""

import contextlib
import socket

import pytest

from tests.waiting import wait_until
from zray.net import link_port
from zray.net.link_port import LinkPort
from zray.protocol.limits import LINK_ID_BYTES

TICKET, OTHER_TICKET, WRONG = (bytes([each]) * LINK_ID_BYTES for each in (1, 2, 3))


class Listener:
    """A port that expects two tickets."""

    def __init__(self, stack):
        self.stack = stack
        self.port = LinkPort("127.0.0.1", 0)
        self.admitted = []
        stack.callback(self.port.close)
        self.port.expected.update(dict.fromkeys((TICKET, OTHER_TICKET), self.on_admitted))

    def on_admitted(self, link):
        self.admitted.append(link)
        self.stack.callback(link.close)

    def connect(self, sent=b""):
        client = self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port.number)))
        client.sendall(sent)
        client.setblocking(False)
        return client

    def answer(self, client):
        """Return the port's answer, b"" if it has closed the connection, or None so far."""
        self.port.serve()
        self.port.tick()
        try:
            return client.recv(100, socket.MSG_PEEK)
        except BlockingIOError:
            return None
        except ConnectionResetError:
            return b""

    def admits(self, client):
        wait_until(lambda: self.answer(client) is not None)
        return bool(self.answer(client))


@pytest.fixture
def listener():
    with contextlib.ExitStack() as stack:
        yield Listener(stack)


def test_a_ticket_admits_one_connection(listener):
    assert not listener.admits(listener.connect(WRONG))
    assert listener.admits(listener.connect(TICKET))
    assert not listener.admits(listener.connect(TICKET))
    assert len(listener.admitted) == 1


def test_a_ticket_may_come_in_parts_while_another_is_admitted(listener):
    slow = listener.connect(TICKET[:3])
    assert listener.admits(listener.connect(OTHER_TICKET))
    assert listener.answer(slow) is None
    slow.sendall(TICKET[3:])
    assert listener.admits(slow)


@pytest.mark.parametrize("sent", [b"", TICKET[:3]])
def test_a_connection_without_a_whole_ticket_times_out(listener, monkeypatch, sent):
    monkeypatch.setattr(link_port, "SETUP_S", 0.05)
    assert not listener.admits(listener.connect(sent))
    assert TICKET in listener.port.expected


def test_silent_connections_give_way_to_one_with_a_ticket(listener, monkeypatch):
    monkeypatch.setattr(link_port, "SETUP_S", 3600.0)
    monkeypatch.setattr(link_port, "UNNAMED_CONNECTIONS_MAX", 3)
    silent = [listener.connect() for _ in range(3)]
    assert listener.admits(listener.connect(TICKET))
    assert not listener.admits(silent[0])
    assert [listener.answer(each) for each in silent[1:]] == [None, None]
