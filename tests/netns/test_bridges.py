"""Tests a gateway's bridges with plain ZeroMQ programs on another host."""

import zmq

from tests.netns.hosts import NODE_DIRECTORY, Hosts

PEER = """
    import sys, zmq
    gateway, secret = sys.argv[1:]
    context = zmq.Context()
    context.linger, context.rcvtimeo = 0, 30_000
    feed, secured, plain = (context.socket(kind) for kind in (zmq.XPUB, zmq.PUSH, zmq.PULL))
    secured.curve_server, secured.curve_secretkey = True, secret.encode()
    feed.bind("tcp://*:7001")
    secured.bind("tcp://*:7002")
    plain.connect(f"tcp://{gateway}:7003")
    feed.recv()
    for socket, frame in ((feed, b"in the clear"), (secured, b"encrypted")):
        socket.send(frame)
        print(plain.recv_multipart())
"""


def test_a_bridge_reaches_another_host_only_with_curve_or_an_explicit_option(hosts: Hosts) -> None:
    own, other = hosts.add("own"), hosts.add("other")
    own.start_head()
    public, secret = (key.decode() for key in zmq.curve_keypair())
    command = "zray-node", "gateway", "--dir", NODE_DIRECTORY
    feed = f"t=tcp://{other.address}:7001?raw"
    assert "?insecure" in own.run(*command, "--subscribe", feed, check=False)
    own.spawn(
        *(*command, "--subscribe", f"{feed}&insecure"),
        *("--pull", f"t=tcp://{other.address}:7002?server_key={public}&raw"),
        *("--push", f"t=@tcp://{own.address}:7003?raw&insecure"),
    ).expect("client key")
    output = other.python(PEER, own.address, secret).wait()
    assert output.splitlines() == ["[b'in the clear']", "[b'encrypted']"]
