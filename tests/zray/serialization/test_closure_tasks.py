"""Tests that closures of one code object share a template and keep their own values."""

import pickle
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import pytest

from tests.zray.serialization.code_table import runtime_with
from zray.serialization import sources
from zray.serialization.closure_tasks import ClosureFamilies
from zray.serialization.functions import export, load

PROGRAM = """
SCALE = 2
TABLE = [1]

def scaled(x):
    return x * SCALE

def adding(i):
    return lambda x, more=0: x + i + more

def by_default(i):
    return lambda x, i=i: x + i

def of_a_global():
    return lambda x: x + SCALE

def of_a_called_one():
    return lambda x: scaled(x)

def counting():
    count = 0
    def next_one(x):
        nonlocal count
        count += 1
        return count
    return next_one

def of_a_list():
    return lambda x: TABLE[0]

def of_a_table(table):
    return lambda x: table[x]

def named(name):
    def one(x):
        return one.__name__
    one.__name__ = name
    return one
"""


@pytest.fixture(autouse=True)
def session() -> Iterator[None]:
    code: dict[bytes, bytes] = {}
    runtime = runtime_with(code)
    sources.set_current(lambda: runtime)
    yield
    sources.set_current(lambda: None)


@pytest.fixture
def program() -> dict[str, Any]:
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(PROGRAM, "<string>", "exec"), namespace)
    return namespace


def result(families: ClosureFamilies, function: Any, *args: Any) -> tuple[bytes, Any]:
    """Return the id of the exported code, and the result of the call at a worker."""
    found = families.find(function)
    code, values = (function, ()) if found is None else (found[0].function, found[1])
    identity, data, _refs = export(code)
    return identity, load(data)(*pickle.loads(pickle.dumps(values)), *args)


@pytest.mark.parametrize("make", ["adding", "by_default"])
def test_functions_of_one_line_share_their_code(program, make):
    families = ClosureFamilies()
    results = [result(families, program[make](item), 10) for item in range(5)]
    assert [value for _code, value in results] == [10, 11, 12, 13, 14]
    assert len({code for code, _value in results[1:]}) == 1


def test_defaults_may_be_given_by_position(program):
    families = ClosureFamilies()
    assert [result(families, program["adding"](1), 10, 5)[1] for _ in range(3)] == [16] * 3


def test_global_variables_are_captured_when_the_function_is_sent(program):
    families = ClosureFamilies()
    for scale in range(6):
        program["SCALE"] = scale
        assert result(families, program["of_a_global"](), 10)[1] == 10 + scale
        assert result(families, program["of_a_called_one"](), 10)[1] == 10 * scale


def test_each_function_has_its_own_name_and_data(program):
    families = ClosureFamilies()
    assert [result(families, program["named"](name), 0)[1] for name in "abc"] == list("abc")
    for item in range(3):
        program["TABLE"][0] = item
        assert result(families, program["of_a_list"](), 0)[1] == item
        assert result(families, program["of_a_table"]([item]), 0)[1] == item


def test_the_state_of_one_function_persists_between_its_calls(program):
    families = ClosureFamilies()
    families.find(program["counting"]())
    family, values = families.find(program["counting"]())
    first = family.function(*values, 0)
    assert family.function(*values, 0) == first + 1


def test_a_function_with_large_captures_is_exported(program):
    families = ClosureFamilies()
    assert [families.find(program["of_a_table"](bytes(5000))) for _ in range(3)] == [None] * 3


def test_an_importable_function_is_not_a_template_for_another(monkeypatch):
    module = ModuleType("some_module")
    monkeypatch.setitem(sys.modules, "some_module", module)
    made = []
    for _ in range(2):  # As importlib.reload() does.
        exec(compile("def scaled(x, by=2): return x * by", "some_module.py", "exec"), vars(module))
        made.append(vars(module)["scaled"])
    families = ClosureFamilies()
    found = [families.find(each) for each in (made[1], made[1], made[0])]
    assert found[1] is not None
    assert found[1][0].function is made[1]
    assert found[2] is None


def test_equal_code_from_another_program_does_not_share_a_template(program):
    other: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(PROGRAM, "<string>", "exec"), other)
    program["TABLE"], families = 1, ClosureFamilies()
    other["SCALE"] = 5
    for _ in range(3):
        assert result(families, program["of_a_called_one"](), 10)[1] == 20
        assert result(families, other["of_a_called_one"](), 10)[1] == 50
