"""Builds argument records and maps for tests that drive a session or a worker directly."""

from zray.protocol.arguments import ArgumentRecord, StoredValues
from zray.session.batches import MODE_MAP


def record(values=b"\x80args", entries=None, nested=()):
    """Return a record whose nested references have no values yet."""
    return ArgumentRecord(values, dict(entries or {}), dict.fromkeys(nested))


def stored_call(object_id, location, start=0, nbytes=0):
    """Return the packed arguments of a call whose values are in the object store."""
    return record(StoredValues(object_id, location, start, nbytes)).pack()


def submit_map(session, task_class, count):
    """Submit a map of immutable items, and return its batch."""
    batch = session.tasks.map_batch(task_class, MODE_MAP, count, [])
    session.resolver.submit_map(batch, [(record(b"\x80items"), {})])
    return batch
