"""Tells a worker which processes and actors are gone for good (actors/lifecycle/dead_callers.py).

An id is gone if no node holds it. While the node that created an id is alive, only that node can
hold it. After that, any node may keep the calls of the process, or may have taken over the actor,
so all nodes are asked. A node that does not answer may hold anything: a partition is no death.
"""

from collections import defaultdict
from functools import partial
from typing import TYPE_CHECKING

from zray.errors import ClusterError
from zray.protocol import messages, peer_messages
from zray.protocol.ids import NodeId, node_of
from zray.protocol.roles import Role

from ..processes.futures import gather

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node
    from ..processes.registry import Process

_REPLY_S = 10.0


def on_find_gone(node: Node, worker: Process, rpc: messages.FindGone) -> None:
    async def answer() -> None:
        gone = {each for each in rpc.ids if not _holds(node, each)}
        if node.cluster is not None:
            gone -= await _held_elsewhere(node.cluster, gone)
        send = partial(node.sender.send, worker.process_id, messages.Gone(sorted(gone)))
        if node.cluster is None:
            send()
        else:  # The answer must follow the last calls that were relayed to the worker.
            node.cluster.relays.when_delivered(worker.process_id, send)

    async def answer_for_functions() -> None:
        dropped = await node.code_holders.dropped(rpc.functions)
        node.sender.send(worker.process_id, messages.Gone([], dropped))

    node.loop.spawn(answer_for_functions() if rpc.functions else answer())


async def on_peer_request(
    cluster: Cluster, _peer: NodeId, request: peer_messages.FindHeld
) -> peer_messages.Held:
    def is_held(any_id: bytes) -> bool:
        return _holds(cluster.node, any_id) or _is_other_node(cluster, node_of(any_id))

    return peer_messages.Held(ids=[*filter(is_held, request.ids)])


def _holds(node: Node, any_id: bytes) -> bool:
    """Return whether this node has a process, calls in its name, or an actor or its replica."""
    if any_id in node.processes.by_id or any_id in node.actor_manager.actors:
        return True
    if node.handovers.kept.has_calls_of(any_id):
        return True
    replicas = node.cluster.spec_replication.replicas if node.cluster else {}
    return any(any_id in each for each in replicas.values())


def _is_other_node(cluster: Cluster, node: NodeId) -> bool:
    is_known = node in cluster.membership.living or node in cluster.members
    return is_known and node != cluster.node.node_id


async def _held_elsewhere(cluster: Cluster, ids: set[bytes]) -> set[bytes]:
    own, living = cluster.node.node_id, cluster.membership.living
    nodes = {each for each, row in living.items() if row.role is Role.NODE} - {own}
    questions: defaultdict[NodeId, list[bytes]] = defaultdict(list)
    held: set[bytes] = set()
    for any_id in sorted(ids):
        creator = node_of(any_id)
        if creator in nodes:
            questions[creator].append(any_id)
        elif creator != own and (own not in living or _is_other_node(cluster, creator)):
            held.add(any_id)  # The table is unread, or a client's node ends with its one process.
        elif creator != own:
            for each in nodes:
                questions[each].append(any_id)

    async def ask(node: NodeId, asked: list[bytes]) -> list[bytes]:
        request = peer_messages.FindHeld(ids=asked)
        try:
            return (await cluster.members.request(node, request, peer_messages.Held, _REPLY_S)).ids
        except ClusterError:
            return asked

    return held.union(*await gather(*(ask(*each) for each in sorted(questions.items()))))
