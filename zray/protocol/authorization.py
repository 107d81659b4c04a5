"""Of whom a message between nodes may speak: a node speaks for its own, and to its receiver's.

What    A function for each rule: given a message's fields, whose ids its sender speaks for, and
        whose its receiver does. A successor speaks for the dead nodes whose books it has.
Never   knows which nodes are dead (brokers/peers/membership.py).
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any

from .ids import JOB_VARIABLE, NodeId, node_of

Homes = Collection[NodeId]
"""A node, and the dead ones whose books it has."""
Speaks = Callable[[Sequence[Any], Homes, Homes], bool]
"""Whether a message speaks of whom it may: given its fields, its sender and its receiver."""


def of_sender(fields: Sequence[Any], sender: Homes, _receiver: Homes) -> bool:
    """What it names first is its sender's."""
    return node_of(fields[0]) in sender


def of_receiver(fields: Sequence[Any], _sender: Homes, receiver: Homes) -> bool:
    """What it names first is its receiver's."""
    return node_of(fields[0]) in receiver


def of_either(fields: Sequence[Any], sender: Homes, receiver: Homes) -> bool:
    """What it names first is of one of the two."""
    return node_of(fields[0]) in (*sender, *receiver)


def all_of_receiver(fields: Sequence[Any], _sender: Homes, receiver: Homes) -> bool:
    """All that it lists is its receiver's."""
    return all(node_of(identity) in receiver for identity in fields[0])


def rows_of_sender(fields: Sequence[Any], sender: Homes, _receiver: Homes) -> bool:
    """Each of its rows is of something of its sender's."""
    return all(node_of(row[0]) in sender for row in fields[0])


def rows_of_either(fields: Sequence[Any], sender: Homes, receiver: Homes) -> bool:
    """Each of its rows is of something of one of the two."""
    return all(node_of(row[0]) in (*sender, *receiver) for row in fields[0])


def rows_of_receiver(fields: Sequence[Any], _sender: Homes, receiver: Homes) -> bool:
    """Each of its rows is of something of its receiver's."""
    return all(node_of(row[0]) in receiver for row in fields[0])


def home_of_job(job: str) -> NodeId:
    """Return the node of a job's driver, whose id in hex names the job."""
    return node_of(bytes.fromhex(job))


def borrow_speaks(fields: Sequence[Any], sender: Homes, _receiver: Homes) -> bool:
    """A worker of another job has that one's modules and memory."""
    _request, _placement, _resources, environment, _for_actor, _patient, _was_lost = fields
    return all(home_of_job(value) in sender for name, value in environment if name == JOB_VARIABLE)


def lent_speaks(fields: Sequence[Any], sender: Homes, _receiver: Homes) -> bool:
    """Its own worker, and its own load."""
    _request, worker, _pid, _gpus, load = fields
    return (worker is None or node_of(worker) in sender) and (load is None or load[0] in sender)


def code_speaks(fields: Sequence[Any], sender: Homes, _receiver: Homes) -> bool:
    """Where a job imports from is its home's word."""
    _function, _code, job = fields
    return job is None or home_of_job(job["job"]) in sender


def holdings_speak(fields: Sequence[Any], _sender: Homes, _receiver: Homes) -> bool:
    """Of objects of the dead nodes that it names."""
    homes, rows, _is_last = fields
    return all(node_of(row[0]) in homes for row in rows)
