"""Tells a stalled generator that its consumer has died.

The generator's worker repeats its probe, like TCP's zero window probe, so no node keeps any state
and a probe may be lost. A live consumer causes no reply. If only a link has ended, the consumer
fails or repeats its call, and so never takes the stopped generator for a finished one.
"""

from typing import TYPE_CHECKING

from zray.protocol import messages, peer_messages
from zray.protocol.codec import encode
from zray.protocol.ids import NodeId, node_of

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node
    from ..processes.registry import Process


def on_probe(node: Node, worker: Process, probe: messages.ProbeConsumer) -> None:
    consumer, peer = probe.consumer, node_of(probe.consumer)
    if node.cluster is None or peer == node.node_id:
        may_live = consumer in node.processes.by_id
    else:
        forwarded = peer_messages.ProbeConsumer(consumer, probe.number, worker.process_id)
        may_live = node.cluster.members.send(peer, forwarded)
    if not may_live:
        node.sender.send(worker.process_id, messages.ConsumerDied(consumer, probe.number))


def on_peer_probe(cluster: Cluster, _peer: NodeId, probe: peer_messages.ProbeConsumer) -> None:
    """Close the stream in the name of a dead consumer, which even a gateway's node may do."""
    if probe.consumer not in cluster.node.processes.by_id:
        closed = encode(messages.Consumed(probe.number, -1, has_died=True))
        cluster.relays.send(probe.worker, [closed], source=probe.consumer)
