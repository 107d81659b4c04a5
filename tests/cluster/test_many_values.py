"""A get of many refs returns the values in order, and reports one that cannot be loaded."""

import numpy as np
import pytest

import zray

pytestmark = pytest.mark.usefixtures("node")


@zray.remote
def same(value):
    return value


@zray.remote
def touching(path):
    """Return a value that creates a file when it is deserialized."""

    class Touching:
        def __reduce__(self):
            return path.touch, ()

    return Touching()


@pytest.mark.parametrize("at", [0, 63, 64, 150, 299])
@pytest.mark.parametrize("nbytes", [8, 5000, 100_000])
def test_many_values_of_mixed_sizes_keep_their_order(at, nbytes):
    refs = [same.remote(np.full(nbytes, 7, "u1") if item == at else item) for item in range(300)]
    found = zray.get(refs)
    assert found.pop(at).tobytes() == b"\7" * nbytes
    assert found == [item for item in range(300) if item != at]


def test_one_undeserializable_value_among_many_raises(tmp_path):
    refs = [touching.remote(tmp_path / "no such folder" / "file"), *map(same.remote, range(200))]
    with pytest.raises(zray.exceptions.SerializationError, match="no such folder"):
        zray.get(refs)


@zray.remote
def stopping():
    class Stopping:
        def __reduce__(self):
            return next, (iter(()),)

    return Stopping()


def test_stop_iteration_during_deserialization_does_not_truncate_the_list():
    refs = [*map(same.remote, range(10)), stopping.remote(), same.remote(0)]
    with pytest.raises(zray.exceptions.SerializationError, match="StopIteration"):
        zray.get(refs)
