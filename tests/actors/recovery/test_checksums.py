"""Tests which differences of results and outputs a checksum notices."""

import collections
import copy
import dataclasses
import datetime
import decimal
import functools
import http
import io
import logging
import pathlib
import types
import uuid

import pytest

from zray.actors.recovery.checksums import checksum_of
from zray.compat.legacy_outputs import checksum_of_call, checksum_of_output
from zray.serialization import lenient_checksum


@dataclasses.dataclass
class Record:
    value: object
    note: object = dataclasses.field(default=None, compare=False)


class Plain:
    def __init__(self, value):
        self.value, self._cache = value, id(self)


VALUES = [
    datetime.datetime.fromtimestamp,
    datetime.timedelta,
    decimal.Decimal,
    http.HTTPStatus,
    lambda number: uuid.UUID(int=number),
    lambda number: pathlib.Path(str(number)),
    lambda number: collections.deque([number]),
    lambda number: types.SimpleNamespace(value=number),
    lambda number: Record(number, note=uuid.uuid4()),
    lambda number: Plain(Record(Plain(number))),
]


@pytest.mark.parametrize("make", VALUES)
def test_the_content_of_an_object_counts_and_its_identity_does_not(make):
    value = make(200)
    assert (
        checksum_of({"a": value}) == checksum_of({"a": make(200)}) != checksum_of({"a": make(201)})
    )
    assert checksum_of([value, value]) == checksum_of([value, copy.deepcopy(value)])
    assert checksum_of(value, has_objects=False) == checksum_of(make(201), has_objects=False)


@pytest.mark.parametrize("make", [int, str, lambda number: uuid.UUID(int=number)])
@pytest.mark.parametrize("kind", [set, dict.fromkeys])
def test_the_members_of_an_output_count_and_their_order_does_not(kind, make):
    first, same, other = (kind(map(make, each)) for each in ((0, 8), (8, 0), (0, 9)))
    assert checksum_of_output(first) == checksum_of_output(same) != checksum_of_output(other)


class Money:
    def __init__(self, cents):
        self._cents = cents


@pytest.mark.parametrize(
    "make",
    [
        *(Record, Money, range, slice, ValueError),
        lambda number: functools.partial(int, number),
        lambda number: io.BytesIO(bytes([number])),
        lambda number: lambda: number,
    ],
)
def test_the_checksum_of_a_call_tells_common_arguments_apart(make):
    first, same, other = (checksum_of_call((make(each),), id) for each in (200, 200, 201))
    assert first == same != other


def test_the_objects_of_libraries_do_not_count():
    assert checksum_of(logging.Formatter(datefmt="a")) == checksum_of(
        logging.Formatter(datefmt="b")
    )


@pytest.mark.reaches("serialization.lenient_checksum.DEPTH_MAX", 3)
def test_one_warning_says_that_deeply_nested_parts_are_not_compared(caplog):
    lenient_checksum._warn_of_depth.cache_clear()
    assert checksum_of([[[1]]]) != checksum_of([[[2]]])
    assert not caplog.records
    assert checksum_of([1, [[[1]]]]) != checksum_of([2, [[[1]]]])
    (warning,) = caplog.messages
    assert "nested more than 3 deep" in warning
