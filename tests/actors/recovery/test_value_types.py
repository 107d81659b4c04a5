"""Tests which objects are values."""

import datetime
import enum
import http
import pathlib
import uuid
import zoneinfo
from collections import namedtuple
from dataclasses import dataclass
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pandas as pd
import pytest

from zray.actors.recovery.value_types import is_atom, is_value

Point = namedtuple("Point", "x y")


@dataclass(frozen=True)
class Price:
    cents: int = 1


class Offer(Price):
    """Its instances take any attribute that is no field."""


@dataclass(frozen=True, eq=False)
class Player:
    name: str = "ann"


class Code(str):
    __slots__ = ()


class Label(str):
    pass


class Tag(str):
    __slots__ = ("note",)


class Count(int):
    pass


class Route(Point):
    pass


class Token(tuple):
    __slots__ = ()
    __eq__, __hash__ = object.__eq__, object.__hash__


class Day(datetime.date):
    pass


class Color(enum.StrEnum):
    RED = "red"


VALUES = [
    *("a", 1, 1.5, None, Code("a"), (1, []), Point(1, 2), Price(), Color.RED, http.HTTPStatus.OK),
    *(Decimal(1), Fraction(1), datetime.date.min, zoneinfo.ZoneInfo("UTC"), pathlib.Path("a")),
    *(uuid.UUID(int=1), np.float32(1), np.str_("a"), pd.Timestamp(0), Price, len, is_value),
]
OTHERS = [
    *([], {}, Offer(), Player(), Label("a"), Tag("a"), Count(1), Route(1, 2), Token()),
    *(Day(2000, 1, 1), np.zeros(1), np.zeros(1, [("a", "i4")])[0], lambda: None),
]


@pytest.mark.parametrize("value", VALUES, ids=lambda each: type(each).__name__)
def test_a_value_needs_no_identity(value):
    assert is_value(value)


@pytest.mark.parametrize("value", OTHERS, ids=lambda each: type(each).__name__)
def test_an_object_with_attributes_or_without_equality_is_no_value(value):
    assert not is_value(value)
    assert not is_atom(type(value))
