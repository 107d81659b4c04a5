"""A name whose node listens at only one of its addresses, and a kernel without IPv6."""

import socket

from zray.launch.advertising import choose_binding
from zray.net import tcp_probe


def test_one_refusing_address_does_not_prove_that_a_node_is_dead(monkeypatch):
    outcomes = {"127.0.0.1": TimeoutError, "::1": ConnectionRefusedError}

    def connect(address, _timeout_s):
        raise outcomes[address[0]]

    monkeypatch.setattr(tcp_probe, "lookup", lambda _host: [*outcomes])
    monkeypatch.setattr(socket, "create_connection", connect)
    assert not tcp_probe.is_port_closed("tcp://node.test:1")
    outcomes["127.0.0.1"] = ConnectionRefusedError
    assert tcp_probe.is_port_closed("tcp://node.test:1")


def test_the_ipv6_wildcard_falls_back_to_ipv4(monkeypatch):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    assert choose_binding("::", "127.0.0.1", []).host == "0.0.0.0"
