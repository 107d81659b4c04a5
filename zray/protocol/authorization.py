"""Authorization checks on the ids in peer messages.

A node may send messages only about ids that it owns, or that the receiver owns, depending on the
message. After a failover, the successor also owns the ids of the dead nodes that it has taken over.
The caller supplies these sets (brokers/peers/membership.py).
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from .ids import JOB_VARIABLE, NodeId, node_of

OwnedNodes = Collection[NodeId]
"""A node and the dead nodes that it has taken over."""
Authorizer = Callable[[Sequence[Any], OwnedNodes, OwnedNodes], bool]
"""A check of (fields, sender, receiver) that returns whether the message is allowed."""


def sender_owns(fields: Sequence[Any], sender: OwnedNodes, _receiver: OwnedNodes) -> bool:
    """Check that the sender owns the id in the first field."""
    return node_of(fields[0]) in sender


def receiver_owns(fields: Sequence[Any], _sender: OwnedNodes, receiver: OwnedNodes) -> bool:
    """Check that the receiver owns the id in the first field."""
    return node_of(fields[0]) in receiver


def either_owns(fields: Sequence[Any], sender: OwnedNodes, receiver: OwnedNodes) -> bool:
    """Check that the sender or the receiver owns the id in the first field."""
    return node_of(fields[0]) in (*sender, *receiver)


def receiver_owns_all(fields: Sequence[Any], _sender: OwnedNodes, receiver: OwnedNodes) -> bool:
    """Check that the receiver owns every id in the first field."""
    return all(node_of(object_id) in receiver for object_id in fields[0])


def sender_owns_rows(fields: Sequence[Any], sender: OwnedNodes, _receiver: OwnedNodes) -> bool:
    """Check that the sender owns the id at the start of each row."""
    return all(node_of(row[0]) in sender for row in fields[0])


def either_owns_rows(fields: Sequence[Any], sender: OwnedNodes, receiver: OwnedNodes) -> bool:
    """Check that the sender or the receiver owns the id at the start of each row."""
    return all(node_of(row[0]) in (*sender, *receiver) for row in fields[0])


def receiver_owns_rows(fields: Sequence[Any], _sender: OwnedNodes, receiver: OwnedNodes) -> bool:
    """Check that the receiver owns the id at the start of each row."""
    return all(node_of(row[0]) in receiver for row in fields[0])


def node_of_job(job: str) -> NodeId:
    """Return the node of a job's driver. A job id is the driver's process id in hex."""
    return node_of(bytes.fromhex(job))


def authorize_worker_request(
    fields: Sequence[Any], sender: OwnedNodes, _receiver: OwnedNodes
) -> bool:
    """Check that the job is the sender's. Another job's worker has its modules and memory."""
    _request, _placement, _resources, environment, _for_actor, _may_queue, _was_lost = fields
    return all(node_of_job(value) in sender for name, value in environment if name == JOB_VARIABLE)


def authorize_worker_grant(
    fields: Sequence[Any], sender: OwnedNodes, _receiver: OwnedNodes
) -> bool:
    """Check that the worker and the load report are the sender's."""
    _request, worker, _pid, _gpus, load = fields
    return (worker is None or node_of(worker) in sender) and (load is None or load[0] in sender)


def authorize_code(fields: Sequence[Any], sender: OwnedNodes, _receiver: OwnedNodes) -> bool:
    """Check that the sender owns the job: only its owner node may report its import path."""
    _function, _code, job = fields
    return job is None or node_of_job(job["job"]) in sender


def authorize_failover_report(
    fields: Sequence[Any], _sender: OwnedNodes, _receiver: OwnedNodes
) -> bool:
    """Check that the reported objects belong to the dead nodes that the message names."""
    dead_nodes, rows, _is_last = fields
    return all(node_of(row[0]) in dead_nodes for row in rows)
