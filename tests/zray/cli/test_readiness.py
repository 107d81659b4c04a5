"""Tests what `zray-node status --ready` makes of a node's replies."""

import contextlib
import json
from typing import Any

import pytest

from zray import errors
from zray.cli import readiness


def members(*rows: tuple[str, str, int]) -> list[dict[str, Any]]:
    return [dict(zip(("address", "role", "index"), row, strict=True)) for row in rows]


def cluster(*states: str, lacking: str = "") -> dict[str, Any]:
    """Return a reply to "cluster_status". Each letter of `lacking` is an under-replicated actor."""
    return {
        "nodes": [{"node_id": f"n{at}", "state": state} for at, state in enumerate(states)],
        "status_of": {"n0": {"under_replicated_actors": [{"actor_id": each} for each in lacking]}},
    }


OTHERS = (("a:1", "leader", 9), ("b:1", "voter", 9))
TWO = ("ALIVE", "ALIVE")
HEALTHY = {
    "cluster": [{"address": "tcp://own:1", "waiting": ""}],
    "voters": [members(*OTHERS, ("own:1", "voter", 9))],
    "awaits_vote": [False],
    "cluster_status": [cluster(*TWO)],
}
CASES = {
    "healthy": ({}, ""),
    "no cluster": ({"cluster": [None]}, ""),
    "bootstrap": ({"cluster": [{"waiting": "it waits for b"}]}, "waits for b"),
    "no leader": ({"voters": [errors.GcsUnavailableError("no quorum")]}, "no quorum"),
    "no replica": ({"voters": [members(OTHERS[0])]}, ""),
    "not yet added": ({"voters": [members(OTHERS[0])], "awaits_vote": [True]}, "no vote"),
    "behind": ({"voters": [members(*OTHERS, ("own:1", "voter", 8))]}, "behind"),
    "trailing under load": (
        {"voters": [members(("a:1", "leader", n + 1), ("own:1", "learner", n)) for n in (8, 9)]},
        "",
    ),
    "another is behind": (
        {"voters": [members(OTHERS[0], ("b:1", "voter", 0), ("own:1", "voter", 9))]},
        "",
    ),
    "lost disk": (
        {"voters": [members(*OTHERS, ("own:1", "voter", 9), ("own:1", "learner", 9))]},
        "no vote",
    ),
    "promotion due": ({"voters": [members(*OTHERS, ("own:1", "learner", 9))]}, "no vote"),
    "fourth replica": (
        {"voters": [members(*OTHERS, ("c:1", "voter", 9), ("own:1", "learner", 9))]},
        "",
    ),
    "silent node": ({"cluster_status": [cluster(*TWO, "SILENT")]}, "journals: n2"),
    "dead node": ({"cluster_status": [cluster(*TWO, "DEAD")]}, ""),
    "one copy": ({"cluster_status": [cluster(*TWO, lacking="x")]}, "1 actors"),
    "single node": ({"cluster_status": [cluster("ALIVE", "DEAD", lacking="x")]}, ""),
    "new actors": ({"cluster_status": [cluster(*TWO, lacking=each) for each in "xy"]}, ""),
}


class Node:
    """Gives the replies to each query in order, and repeats the last one."""

    def __init__(self, replies: dict[str, list[Any]]) -> None:
        self._replies = {query: list(each) for query, each in replies.items()}

    def query(self, what: str) -> Any:
        left = self._replies[what]
        reply = left.pop(0) if len(left) > 1 else left[0]
        if isinstance(reply, Exception):
            raise reply
        return reply

    def voters(self) -> Any:
        return self.query("voters")


@pytest.mark.parametrize("case", CASES)
def test_a_node_waits_only_for_its_replica_and_for_the_journals(case: str, monkeypatch, capsys):
    replies, reason = CASES[case]
    node = contextlib.nullcontext(Node(HEALTHY | replies))
    monkeypatch.setattr(readiness, "AdminClient", lambda _directory: node)
    monkeypatch.setattr(readiness, "_CATCH_UP_S", 0.01 if reason else 0.2)
    assert readiness.check("", as_json=True) == (4 if reason else 0)
    report = json.loads(capsys.readouterr().out)
    assert report["is_ready"] == (not reason)
    assert reason in "".join(report["waits_for"])
