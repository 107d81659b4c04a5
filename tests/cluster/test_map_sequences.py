"""Tests map() over a sequence that computes its items."""

from collections.abc import Sequence

import numpy as np

import zray


class Rows(Sequence):
    """A dataset that reads each row into the same buffer."""

    def __init__(self):
        self.buffer = np.zeros(2)

    def __len__(self):
        return 4

    def __getitem__(self, index):
        self.buffer[:] = range(4)[index]
        return self.buffer


def test_a_sequence_may_reuse_its_buffer(node):
    first = zray.remote(lambda row, *_others: row[0])
    assert zray.get(first.map(Rows()), timeout=20) == [0, 1, 2, 3]
    assert zray.get(first.map(Rows(), range(4)), timeout=20) == [0, 1, 2, 3]
