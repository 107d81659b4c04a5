"""Tests redialing a live node whose keys were just revoked."""

from types import SimpleNamespace
from typing import Any

from zray.brokers.cluster import Cluster
from zray.errors import SecurityError

ADDRESS = "tcp://10.0.0.2:1"


def test_dialing_a_node_with_revoked_keys_does_not_crash_the_dialer() -> None:
    joining: dict[bytes, str] = {}
    refused: list[tuple[bytes, str]] = []

    def dial(address: str) -> None:
        joining[address.encode()] = address
        raise SecurityError("no key of worker-3 counts any more")

    node: Any = SimpleNamespace(
        members=SimpleNamespace(joining=joining),
        links=SimpleNamespace(knows=lambda _link: False),
        rejections=SimpleNamespace(rejected_by_peer=lambda *said: refused.append(said)),
        dial=dial,
        _has_room_for=lambda _address: True,
    )
    Cluster.ensure_dialling(node, ADDRESS)
    assert refused == [(ADDRESS.encode(), "no key of worker-3 counts any more")]
    assert not joining, "the peer is redialled at the next tick"
