"""Keeps the only journal of a durable actor off ephemeral nodes, which delete their files.

The creation fails if only ephemeral nodes fit the actor. If no node fits it yet, as in a pending
placement group, Revival.may_start() checks the node that it gets.
"""

from dataclasses import replace

from zray.errors import DurabilityError
from zray.protocol.autoscaling import LASTING
from zray.protocol.ids import NodeId
from zray.protocol.journal_records import is_node_durable
from zray.protocol.labels import parse_selector
from zray.protocol.specs import ActorSpec

from ..resources.node_selection import NodeConstraints


def needs_lasting_node(spec: ActorSpec) -> bool:
    """Return whether the node that runs an actor has the only copy of a durable journal."""
    return is_node_durable(spec) and not spec.survives_node


def only_lasting(where: NodeConstraints) -> NodeConstraints:
    return replace(where, rules=(*where.rules, *parse_selector(LASTING)))


def ephemeral_node_error(spec: ActorSpec, node: NodeId) -> DurabilityError:
    reason = f"node {node.hex()} is ephemeral, and would delete its only journal"
    return DurabilityError(
        f'durable actor {spec.name!r} cannot start: {reason}. Add survives="node", or let the actor'
        " fit a node that runs without --ephemeral",
        reason=reason,
    )
