"""When a parcel is sealed: the node is a mock, and its memory a bytearray."""

from __future__ import annotations

import itertools
from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from zray.client.parcels import Parcels
from zray.protocol import outcome
from zray.serialization import blob
from zray.session.session import Session
from zray.signals.locks import StateLock

ARGUMENTS = blob.pickled(bytes(40_000))


def parcels_of(*, in_cluster):
    session, offsets = Session(b"a-client", b"the-node", Mock()), itertools.count(0, 8 << 20)
    objects = SimpleNamespace(
        capacity_bytes=1 << 30,
        reserve=lambda nbytes: (next(offsets), nbytes),
        adopt=lambda number, offset, _extent_bytes, nbytes: session.results.update(
            {number: outcome.stored(offset, nbytes)}
        ),
        segment=SimpleNamespace(writable=lambda _offset, nbytes: memoryview(bytearray(nbytes))),
    )
    runtime = Mock(session=session, objects=objects, lock=StateLock(), garbage=deque())
    runtime.inbox.from_elsewhere = 0
    runtime.welcome = {"in_cluster": in_cluster}
    return Parcels(runtime)


def write(parcels, count):
    """Return the objects that so many calls have their arguments in."""
    taken = (parcels.takes(ARGUMENTS.nbytes) for _ in range(count))
    return {parcels.write(ARGUMENTS)[1].key for is_taken in taken if is_taken}


@pytest.mark.parametrize(("in_cluster", "wanted"), [(True, 2), (False, 1)])
def test_a_flush_seals_a_parcel_where_another_node_may_copy_it(in_cluster, wanted):
    parcels = parcels_of(in_cluster=in_cluster)
    before = write(parcels, 5)
    parcels.runtime.session.gather()
    assert len(before | write(parcels, 5)) == wanted


def test_one_that_stays_open_is_sealed_by_the_first_flush_without_news_and_that_is_asked_for():
    parcels = parcels_of(in_cluster=False)
    session = parcels.runtime.session
    write(parcels, 5)
    session.outbox.calls.clear()
    session.gather()
    parcels.runtime.background.arm.assert_called_once()
    assert session.references.views
    assert any(session.gathered), "a loop of the program's would not flush"
    session.gather()
    assert (parcels.open, session.references.views, any(session.gathered)) == (None, {}, False)
