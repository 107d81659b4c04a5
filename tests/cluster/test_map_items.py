"""Tests that a bad argument, exception or result fails only its own map item."""

import os
import threading

import numpy as np
import pytest

import zray
from zray.exceptions import SerializationError, TaskError

pytestmark = pytest.mark.usefixtures("node")

COUNT = 3000
"""More than one batch."""
BAD = 1500


class Odd(BaseException):
    """An exception that does not derive from Exception."""


class Homebound:
    """Can be unpickled only in the process that pickled it."""

    def __init__(self, kind):
        self.kind = kind

    def __reduce__(self):
        return stay, (os.getpid(), self.kind)


def stay(home, kind):
    if os.getpid() != home:
        raise kind("far from home")
    return Homebound(kind)


class Unwilling:
    """Raises a BaseException when pickled."""

    def __reduce__(self):
        raise Odd("not me")


class Key:
    """Unpickles to a lock, which cannot be pickled again."""

    def __reduce__(self):
        return threading.Lock, ()


def fails_alone(refs, kind):
    others = [refs[item] for item in range(COUNT) if item != BAD]
    assert zray.get(others, timeout=20) == [item for item in range(COUNT) if item != BAD]
    with pytest.raises(kind):
        zray.get(refs[BAD], timeout=20)
    with pytest.raises(kind):
        zray.get(refs, timeout=20)


@pytest.mark.parametrize("large", [False, True], ids=["in the message", "in shared memory"])
@pytest.mark.parametrize(
    ("make", "kind"),
    [
        (lambda: Homebound(ValueError), SerializationError),
        (lambda: Homebound(Odd), Odd),
    ],
    ids=["unpickling fails", "unpickling fails unusually"],
)
def test_an_item_whose_argument_cannot_be_unpickled_fails_alone(make, kind, large):
    @zray.remote
    def number(item):
        return item[0]

    items = [(item, None) for item in range(COUNT)]
    if large:
        items[BAD - 1] = (BAD - 1, np.zeros(4 << 20, "u1"))
    items[BAD] = (BAD, make())
    fails_alone(number.map(items), kind)


def test_a_map_with_an_item_that_can_not_be_pickled_runs_nothing(tmp_path):
    @zray.remote
    def mark(item):
        (tmp_path / str(item)).touch()

    items = [*range(COUNT), threading.Lock()]
    with pytest.raises(SerializationError, match="lock"):
        mark.map(items)
    zray.get(mark.remote("later"), timeout=10)
    assert [path.name for path in tmp_path.iterdir()] == ["later"]


@pytest.mark.parametrize(
    ("make", "kind"),
    [
        (threading.Lock, SerializationError),
        (Unwilling, Odd),
        (lambda: Homebound(ValueError), SerializationError),
        (lambda: Homebound(Odd), Odd),
    ],
    ids=[
        "pickling fails",
        "pickling fails unusually",
        "unpickling fails",
        "unpickling fails unusually",
    ],
)
def test_an_item_whose_result_cannot_be_serialized_or_deserialized_fails_alone(make, kind):
    @zray.remote
    def give(item):
        return make() if item == BAD else item

    fails_alone(give.map(range(COUNT)), kind)


def test_a_result_that_can_not_be_pickled_again_is_read():
    @zray.remote
    def give(item):
        return Key() if item == 1 else item

    refs = give.map(range(3))
    assert not zray.get(refs[1], timeout=10).locked()
    assert zray.get([refs[0], refs[2]], timeout=10) == [0, 2]


@pytest.mark.parametrize("error", [Odd("odd"), KeyboardInterrupt(), GeneratorExit()], ids=repr)
def test_an_item_that_raises_a_base_exception_fails_alone(error):
    @zray.remote
    def fail(item):
        if item == BAD:
            raise error
        return item

    fails_alone(fail.map(range(COUNT)), TaskError)
