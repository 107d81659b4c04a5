"""Tests how a process reads the values in a slab."""

from contextlib import closing
from types import SimpleNamespace

import numpy as np

from zray.client.store_client import StoreClient
from zray.protocol import outcome
from zray.serialization import blob
from zray.store.segment import Segment


def test_an_array_from_a_slab_keeps_its_values_when_the_slab_is_reused():
    data = blob.to_bytes(blob.encode(np.arange(10_000)))
    with closing(Segment.create(1 << 20)) as segment:
        segment.fill(0, len(data), data)
        client = SimpleNamespace(segment=segment, _pin=lambda _key, known: (known, lambda: None))
        slab = outcome.stored(0, len(data))
        array = StoreClient.read_part(client, 1, slab, 0, len(data), writable=False)
        segment.fill(0, len(data), bytes(len(data)))
        values = array.tolist()
        del array
    assert values == list(range(10_000))
