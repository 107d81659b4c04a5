"""Tests that messages to a node that stops reading are kept and arrive in order."""

import socket
import tempfile
import threading

import pytest

from tests.waiting import wait_until
from zray.net import node_sockets
from zray.net.direct_transport import DirectTransport
from zray.net.rpc_stream import RpcStream
from zray.net.unix_stream import Channel
from zray.protocol.ids import node_id, process_id

NODE = node_id(b"home")
PROCESS = process_id(NODE, b"-one")
BODY = bytes(64 * 1024)
COUNT = 200


@pytest.mark.reaches("RECEIVE_QUEUE_MESSAGES_MAX", 8)
def test_messages_beyond_the_high_water_mark_stay_with_the_sender() -> None:
    context = node_sockets.new_context()
    with tempfile.TemporaryDirectory() as directory:
        inbox = node_sockets.NodeRouter(context, node_sockets.ipc_endpoint(directory, "node"))
        process = DirectTransport(
            node_sockets.ipc_endpoint(directory, PROCESS.hex()), PROCESS, on_backlog=lambda: None
        )
        try:
            process.authorize(b"s" * 32, NODE)
            process.timeout_s = 0.005
            process.connect_node(inbox.endpoint)
            for number in range(COUNT):
                process.send(NODE, b"%d" % number, [BODY])
            # The kernel buffers a few more messages.
            assert process.backlog_bytes > COUNT // 2 * len(BODY)
            heard: list[bytes] = []

            def all_heard() -> bool:
                # One poll sends only what fits in the kernel's buffer, which is three messages.
                before = -1
                while before < len(heard) < COUNT:
                    before = len(heard)
                    process.poll()
                    while (message := inbox.receive()) is not None:
                        heard.append(message[1])
                return len(heard) == COUNT

            wait_until(all_heard, 10)
            assert heard == [b"%d" % number for number in range(COUNT)]
            assert process.backlog_bytes == 0
        finally:
            process.close()
            inbox.close()
            context.destroy(0)


@pytest.mark.reaches("net.rpc_stream._PARTS_MAX", 4)
def test_an_rpc_sender_blocks_until_the_node_reads_and_loses_nothing() -> None:
    ours, theirs = socket.socketpair()
    calls, node = RpcStream(ours), Channel(theirs)
    said = [b"%d" % number + BODY for number in range(64)]
    caller = threading.Thread(target=calls.send, args=(said,), daemon=True)
    caller.start()
    heard: list[bytes] = []
    theirs.setblocking(False)

    def all_heard() -> bool:
        # 4 MiB exceed the socket buffer.
        assert caller.is_alive() or len(heard) > len(said) // 2
        heard.extend(node.drain()[0])
        return len(heard) == len(said)

    wait_until(all_heard, 10)
    caller.join(10)
    assert heard == said
    ours.close()
    node.close()
