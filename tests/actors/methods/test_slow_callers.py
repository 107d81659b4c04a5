"""Tests which callers of a journaled actor count as behind."""

import socket
from contextlib import closing
from unittest.mock import MagicMock, patch

from zray.actors.methods.mailbox import Callers
from zray.actors.methods.slow_callers import SlowCallers
from zray.net import direct_transport
from zray.net.direct_channel import DirectChannel


def test_a_journal_parks_a_caller_early_only_while_it_reads_nothing(tmp_path):
    context, callers, peer = MagicMock(has_journal=True), Callers(b"node", {}), b"nodepeer"
    slow_callers = SlowCallers(context, callers, MagicMock())
    endpoint = f"ipc://{tmp_path}/s"
    transport = direct_transport.DirectTransport(endpoint, b"nodeself", on_backlog=MagicMock())
    context.runtime.connection.transport = transport
    writer, reader = socket.socketpair()
    writer.setblocking(False)
    transport._by_peer[peer] = transport._by_fd[writer.fileno()] = DirectChannel(writer, peer)
    transport._epoll.register(writer.fileno(), direct_transport.READABLE)
    with closing(transport), reader, patch.object(direct_transport, "time") as clock:

        def behind_at(now):
            clock.monotonic.return_value = now
            transport.send(peer, bytes(5 << 20))
            transport.poll()
            slow_callers.update()
            return callers.behind

        assert not behind_at(10.0)
        assert not behind_at(10.3)
        assert behind_at(10.6) == {peer}
        reader.recv(1 << 20)
        assert not behind_at(10.7)
