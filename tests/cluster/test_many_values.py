"""A get of many refs reads the first values while it waits: they are what they would be later."""

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray import current

pytestmark = pytest.mark.usefixtures("node")


@zray.remote
def when_there(path, value=None):
    wait_until(path.exists, timeout_s=20)
    return value


@zray.remote
def same(value):
    return value


@zray.remote
def touching(path):
    """Return what makes a file where it is read."""

    class Touching:
        def __reduce__(self):
            return path.touch, ()

    return Touching()


def test_the_first_of_many_values_are_read_while_the_last_is_being_made(tmp_path):
    first = [touching.remote(tmp_path / "read"), *map(same.remote, range(199))]
    zray.wait(first, num_returns=len(first))
    last = when_there.remote(tmp_path / "read", "last")
    runtime = current.runtime()
    runtime.flush()
    # While it waits for a lease, say, the driver does nothing but read messages.
    wait_until(lambda: not any(runtime.session.served))
    assert zray.get([*first, last]) == [None, *range(199), "last"]


@pytest.mark.parametrize("at", [0, 63, 64, 150, 299])
@pytest.mark.parametrize("nbytes", [8, 5000, 100_000])
def test_many_values_keep_their_order_whatever_is_among_them(at, nbytes):
    refs = [same.remote(np.full(nbytes, 7, "u1") if item == at else item) for item in range(300)]
    found = zray.get(refs)
    assert found.pop(at).tobytes() == b"\7" * nbytes
    assert found == [item for item in range(300) if item != at]


def test_one_of_many_values_that_can_not_be_read_says_so(tmp_path):
    refs = [touching.remote(tmp_path / "no such folder" / "file"), *map(same.remote, range(200))]
    with pytest.raises(zray.exceptions.SerializationError, match="no such folder"):
        zray.get(refs)


@zray.remote
def stopping():
    class Stopping:
        def __reduce__(self):
            return next, (iter(()),)

    return Stopping()


def test_a_value_whose_reading_raises_stop_iteration_does_not_end_the_list():
    refs = [*map(same.remote, range(10)), stopping.remote(), same.remote(0)]
    with pytest.raises(zray.exceptions.SerializationError, match="StopIteration"):
        zray.get(refs)
