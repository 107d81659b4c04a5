"""Tests that inspect_serializability() names the innermost unpicklable member."""

import ctypes
import io
import threading
from collections import deque
from functools import partial
from typing import Any

import numpy as np
import pytest

from zray.serialization.inspect import culprits, inspect_serializability, members

LOCK = threading.Lock()


class Holder:
    __slots__ = ("inner",)

    def __init__(self, inner: Any) -> None:
        self.inner = inner


class Node:
    def __init__(self) -> None:
        self.good = 1
        self.bad = LOCK

    def method(self) -> None:
        """Do nothing."""


def captures() -> Any:
    lock = LOCK
    return lambda: lock


def uses_global() -> Any:
    return LOCK


@pytest.mark.parametrize(
    ("value", "path"),
    [
        (LOCK, "v"),
        ([1, LOCK], "v[1]"),
        ({"a": {"b": LOCK}}, "v['a']['b']"),
        (Holder([Node()]), "v.inner[0].bad"),
        (captures(), "v (captured variable lock)"),
        (Node().method, "v.__self__.bad"),
        (ValueError(LOCK), "v.args[0]"),
        ([[[[[[{"deep": LOCK}]]]]]], "v[0][0][0][0][0][0]['deep']"),
        ([0] * 3000 + [LOCK], "v[3000]"),
        (deque([0, LOCK]), "v[1]"),
        (partial(print, end=LOCK), "v.keywords['end']"),
        (np.array([None, LOCK]), "v.flat[1]"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_the_innermost_culprit_is_named(value: Any, path: str) -> None:
    assert culprits(value, "v") == [path]


def test_an_unpicklable_global_of_a_by_value_function_is_named() -> None:
    for code in ("lambda: LOCK", "lambda: lambda: LOCK"):
        function = eval(code, {"LOCK": LOCK})
        assert culprits(function, "f") == ["f (global variable LOCK)"]


def test_the_search_terminates_on_a_self_referencing_value() -> None:
    loop: dict[str, Any] = {"lock": LOCK}
    loop["self"] = loop
    assert culprits(loop, "v") == ["v['lock']"]


def test_the_report_says_what_is_at_fault_and_what_to_do() -> None:
    file = io.StringIO()
    fine, failures = inspect_serializability(Node(), name="node", print_file=file)
    assert not fine
    (failure,) = failures
    assert (failure.obj, failure.name) == (LOCK, "node.bad")
    assert isinstance(failure.parent, Node)
    assert "node.bad: lock" in file.getvalue()
    assert "register_serializer" in file.getvalue()


def test_a_picklable_value_is_reported_as_such(capsys: pytest.CaptureFixture[str]) -> None:
    assert inspect_serializability([1, 2], name="numbers") == (True, set())
    assert capsys.readouterr().out == "numbers can be pickled.\n"


def test_depth_bounds_the_search() -> None:
    assert culprits([[[LOCK]]], "v", depth=2) == ["v[0][0]"]


def test_listing_members_does_not_run_the_getattr_of_an_object():
    """ctypes.cdll loads a library on each attribute access."""
    assert isinstance(list(members(ctypes.cdll)), list)


@pytest.mark.reaches("serialization.inspect._CULPRITS_MAX", 2)
def test_an_ellipsis_stands_for_further_culprits(capsys: pytest.CaptureFixture[str]) -> None:
    locks = [threading.Lock() for _ in range(9)]
    assert culprits(locks[:2], "v") == ["v[0]", "v[1]"]
    assert culprits(locks, "v") == ["v[0]", "v[1]", "…"]
    inspect_serializability(locks)
    assert "and maybe more" in capsys.readouterr().out


@pytest.mark.reaches("serialization.inspect._MEMBERS_MAX", 2)
def test_the_container_is_named_for_a_culprit_beyond_the_search() -> None:
    assert culprits({"rows": [1, 2, LOCK]}, "v") == ["v['rows']", "…"]
    assert culprits({"rows": [1, LOCK]}, "v") == ["v['rows'][1]"]
