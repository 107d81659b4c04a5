"""Tests that define() and frozen() behave like dataclasses with slots."""

from __future__ import annotations

import copy
import pickle

import pytest

from zray._records import define, frozen


@define
class Point:
    """A place."""

    x: int
    y: int = 0
    tags: tuple[str, ...] = ()

    def sum(self) -> int:
        return self.x + self.y


@frozen
class Key:
    name: str
    number: int = 1


@define
class Nothing:
    pass


def test_fields_are_positional_or_keyword_and_have_defaults() -> None:
    assert (Point(1).y, Point(1, 2).sum(), Point(y=3, x=1).sum()) == (0, 3, 4)
    with pytest.raises(TypeError, match="x"):
        Point()  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="z"):
        Point(1, z=2)  # type: ignore[call-arg]


def test_records_are_equal_if_all_fields_are() -> None:
    assert Point(1) == Point(1, 0)
    assert Point(1) != Point(1, 1)
    assert Point(1) != (1, 0, ())
    assert Nothing() == Nothing()


def test_only_frozen_records_are_hashable() -> None:
    assert {Key("a"): 1}[Key("a", 1)] == 1
    with pytest.raises(TypeError, match="unhashable"):
        hash(Point(1))


def test_a_record_shows_its_fields_and_has_no_others() -> None:
    assert repr(Point(1)) == "Point(x=1, y=0, tags=())"
    assert Point.__doc__ == "A place."
    with pytest.raises(AttributeError):
        Point(1).z = 1  # type: ignore[attr-defined]


def test_records_can_be_matched_copied_and_pickled() -> None:
    match Point(1, 2):
        case Point(x, y):
            assert (x, y) == (1, 2)
    for again in (copy.copy(Point(1, 2)), pickle.loads(pickle.dumps(Point(1, 2)))):
        assert again == Point(1, 2)
