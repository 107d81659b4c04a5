"""Checks the incremental cleanup of a dead node's actors in the Raft simulation.

Each incarnation of a node registers some named actors. When the node dies, the GCS marks them dead
over several log entries, possibly under different leaders. At the end, the actors of an incarnation
must be all dead or all alive, no dead actor may hold a name, and no cleanup may remain.
"""

from collections import defaultdict
from typing import Any

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.apply_deaths import CLEANUPS
from zray.brokers.gcs.records import ActorRecord, NodeRecord
from zray.brokers.gcs_client.session import GcsSession
from zray.brokers.storage.store import State

SLICE_ROWS = 3
"""The rows per cleanup entry, reduced so that each cleanup spans several entries."""

_ACTORS = 10


def register_actors(session: GcsSession, node: bytes, incarnation: int) -> None:
    """Register named actors for one incarnation of a node."""
    key_prefix = node[:4] + bytes(4) + incarnation.to_bytes(4, "big")
    for number in range(_ACTORS):
        actor = key_prefix + number.to_bytes(4, "big")
        record = {"actor_id": actor, "class_id": b"c", "name": actor.hex(), "node_id": node}
        session.request(gcs_commands.ActorRegister(record), _ignore)


def _ignore(_result: Any, _error: Exception | None) -> None:
    """Ignore errors, because the node may be declared dead before the command arrives."""


def check_dead_incarnations(state: State) -> int:
    """Assert that every cleanup is complete, and return the number of dead incarnations."""
    assert not state.scan(CLEANUPS).entries, "a cleanup is unfinished"
    incarnations = defaultdict(set)
    for key, entry in state.scan("actors").entries:
        incarnations[key[:4], int.from_bytes(key[8:12], "big")].add(
            ActorRecord.unpack(entry.value).state
        )
    for (owner_node, incarnation), states in incarnations.items():
        assert len(states) == 1, (
            f"incarnation {incarnation} of {owner_node!r} has actors in the states {states}"
        )
    for _key, entry in state.scan("nodes").entries:
        node = NodeRecord.unpack(entry.value)
        if node.state == "alive":
            states = incarnations[node.node_id[:4], node.incarnation]
            assert states <= {"pending"}, f"{node.node_id!r} is alive, but its actors are dead"
    named = {entry.value for _key, entry in state.scan("names").entries}
    for actor in named:
        owner = actor[:4], int.from_bytes(actor[8:12], "big")
        assert incarnations[owner] == {"pending"}, (
            f"a dead actor of incarnation {owner} still holds its name"
        )
    return sum(states == {"dead"} for states in incarnations.values())
