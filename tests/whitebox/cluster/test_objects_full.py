"""The tests of tests/cluster/test_objects_full.py that need zray's internals."""

import pytest

import zray
from tests.cluster.test_objects_full import MB, made, right
from zray.errors import ObjectStoreFullError
from zray.store import memfd

pytestmark = pytest.mark.node(object_store_memory=64 * MB)


def test_a_failed_page_commit_raises_and_the_next_put_commits_the_extent(own_node, monkeypatch):
    real = memfd.commit
    refused = []

    def refuse_once(fd, offset, nbytes):
        if not refused:
            refused.append(offset)
            raise OSError(28, "No space left on device")
        real(fd, offset, nbytes)

    monkeypatch.setattr("zray.store.segment.commit", refuse_once)
    with pytest.raises(ObjectStoreFullError, match="memory left"):
        zray.put(made(1, 40 * MB))
    refused.append(-1)
    committed = []
    monkeypatch.setattr(
        "zray.store.segment.commit",
        lambda fd, offset, nbytes: (committed.append(nbytes), real(fd, offset, nbytes))[1],
    )
    ref = zray.put(made(2, 40 * MB))
    assert committed, "the extent was written before its memory was committed"
    assert right(zray.get(ref), 2)
