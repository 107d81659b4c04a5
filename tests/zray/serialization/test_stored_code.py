"""Tests that classes and functions pickled by earlier releases can still be loaded."""

import importlib
from collections.abc import Iterator

import pytest

from tests.zray.serialization.code_table import runtime_with
from zray.compat import legacy_pickles
from zray.serialization import closure_tasks, sources
from zray.serialization.functions import export

SCALE = 2


@pytest.fixture
def code() -> Iterator[dict[bytes, bytes]]:
    stored: dict[bytes, bytes] = {}
    runtime = runtime_with(stored)
    sources.set_current(lambda: runtime)
    yield stored
    sources.set_current(lambda: None)


def template(cell=None):
    return lambda x, default=None: (x, cell, default, SCALE)


@pytest.mark.parametrize(
    "name",
    [
        *("own_code.class_of", "own_code.value_of", "own_classes._comes"),
        *("made_anew.call", "made_anew.one_of", "made_anew._fill", "made_anew.load_closure"),
        *("reducers._comes", "reducers._deserialize", "reducers._rebuild_cached"),
        *("reducers._rebuild_code", "reducers._rebuild_table", "reducers._rebuild_tensor"),
        *("exception_pickler._fill", "exception_pickler._filled", "definitions._made_in_main"),
        *("class_cache.load_class", "class_cache.included_class", "class_state.set_class_state"),
        *("closures.make_function", "closures.set_function_state", "sentinels.load_sentinel"),
        *("tensors.rebuild_tensor", "tensors.scatter_tensor"),
    ],
)
def test_a_name_in_stored_pickles_is_importable(name: str) -> None:
    module, member = name.split(".")
    assert callable(getattr(importlib.import_module(f"zray.serialization.{module}"), member))


def test_an_instance_is_created_from_a_digest(code: dict[bytes, bytes]) -> None:
    class Point:
        pass

    digest, code[digest], _refs = export(Point)
    assert type(legacy_pickles.value_of(digest)) is legacy_pickles.class_of(digest) is Point


def test_a_closure_is_created_from_a_digest(code: dict[bytes, bytes]) -> None:
    digest, code[digest], _refs = export(template())
    assert closure_tasks.one_of(digest, ("SCALE",), [5], [3], (4,))(1) == (1, 3, 4, 5)
    function = closure_tasks.one_of(digest, (), [])
    closure_tasks._fill(function, ([3], (4,)))
    assert function(1) == (1, 3, 4, 2)


def test_a_task_of_a_closure_runs() -> None:
    assert closure_tasks.call((1, 1), ("SCALE",), template(), 3, 4, 5, 1) == (1, 3, 4, 5)
