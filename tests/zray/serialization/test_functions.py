"""Tests exporting and loading functions: content ids, captures and size limits."""

import os
import pickle
import subprocess
import sys
import textwrap
import threading
from typing import Any

import pytest

from zray.errors import SerializationError
from zray.serialization import contained_refs, functions


class Ref:
    """A fake ObjectRef."""

    def __reduce__(self) -> tuple[Any, ...]:
        contained_refs.record(self)
        return Ref, ()


def test_a_closure_runs_where_it_is_loaded() -> None:
    factor = 3
    identity, data, refs = functions.export(lambda x: x * factor)
    assert (len(identity), refs) == (16, [])
    assert functions.load(data)(14) == 42


def test_equal_bytes_have_equal_ids_and_others_do_not() -> None:
    def make(number: int) -> Any:
        return lambda: number

    assert functions.export(len)[0] == functions.export(len)[0]
    assert functions.export(make(1))[0] != functions.export(make(2))[0]


def test_refs_in_a_closure_are_reported() -> None:
    ref = Ref()
    assert functions.export(lambda: ref)[2] == [ref]
    assert not contained_refs.open_collectors


def test_a_capture_that_cannot_be_pickled_is_named() -> None:
    lock = threading.Lock()
    with pytest.raises(
        SerializationError, match=r"at fault: .*<lambda> \(captured variable lock\)"
    ):
        functions.export(lambda: lock)


@pytest.mark.reaches("FUNCTION_BYTES_MAX", 4_194_304)
def test_a_large_capture_warns_and_a_huge_one_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    table = b"x" * 3_000_000
    monkeypatch.setattr(functions, "FUNCTION_BYTES_WARN", 1 << 20)
    with pytest.warns(UserWarning, match=r"3 MiB .* zray\.put") as warned:
        functions.export(lambda: table)
    assert warned[0].filename == __file__, "the warning points to the user's line"
    table *= 2
    with pytest.raises(SerializationError, match=r"limit is 4 MiB: .* zray\.put"):
        functions.export(lambda: table)


def test_a_missing_module_is_named_in_the_error() -> None:
    data = pickle.dumps(functions.export, 5).replace(b"functions", b"functionz")
    with pytest.raises(SerializationError, match="functionz"):
        functions.load(data)


def test_a_cached_function_of_main_is_pickled_by_value():
    source = (
        "import functools, sys\n"
        "from zray.serialization import functions\n"
        "@functools.lru_cache\n"
        "def double(x):\n"
        "    return 2 * x\n"
        "sys.stdout.buffer.write(functions.export(double)[1])\n"
    )
    data = subprocess.run([sys.executable, "-c", source], capture_output=True, check=True).stdout
    assert functions.load(data)(21) == 42


def brought(program: str) -> Any:
    """Run a program and return its variable `sent`, as a worker would receive it."""
    write = "\nimport sys\nfrom zray.serialization import functions\n"
    write += "sys.stdout.buffer.write(functions.export(sent)[1])\n"
    command = [sys.executable, "-c", textwrap.dedent(program) + write]
    return functions.load(subprocess.run(command, capture_output=True, check=True).stdout)


def test_a_class_of_main_may_have_cached_properties():
    sent = brought("""
        import functools
        class Model:
            made = 0
            @functools.cached_property
            def weights(self):
                'What it has learnt.'
                __class__.made += 1
                return 21
        def sent():
            model = Model()
            return model.weights + model.weights, Model.made, Model.weights.__doc__
        """)
    assert sent() == (42, 1, "What it has learnt.")


def test_a_function_of_main_may_use_singledispatch():
    sent = brought("""
        import functools
        @functools.singledispatch
        def sent(value):
            return "another"
        @sent.register
        def _(value: int):
            return "a number"
        sent(1), sent("")
        """)
    assert (sent(2), sent(True), sent([])) == ("a number", "a number", "another")


def test_typing_objects_from_main_are_pickled_with_their_annotations():
    sent = brought("""
        from collections.abc import Callable
        from typing import Generic, NewType, ParamSpec, TypeVar, TypeVarTuple
        P = ParamSpec("P", covariant=True)
        R = TypeVar("R")
        More = TypeVarTuple("More")
        UserId = NewType("UserId", int)
        class Row(Generic[*More]):
            pass
        def sent(function: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> UserId:
            return UserId(function(*args, **kwargs)), P, More, UserId, Row
        """)
    number, parameters, more, new, row = sent(int, "7")
    assert number == 7
    assert parameters.__covariant__
    assert new.__supertype__ is int
    assert row.__parameters__ == (more,)
    assert {each.__module__ for each in (parameters, more, new)} == {"__main__"}, (
        "derived functions keep the module"
    )
    assert functions.load(functions.export(sent)[1])(int, "7")[0] == 7


def test_code_keeps_its_file_name_regardless_of_cloudpickle():
    def outer() -> Any:
        return lambda: None

    loaded = functions.load(functions.export(outer)[1])
    assert loaded.__code__.co_filename == __file__
    assert loaded().__code__.co_filename == __file__, "a nested function has its own code object"


@pytest.mark.slow
def test_each_load_iterates_over_a_set_literal_in_the_same_order(tmp_path):
    """Regression: an actor that had loaded its class twice diverged in a replay."""

    def orders():
        words = [list({"tea", "milk", "bread", "jam"}), list({"ox", "hen", "goat", "ewe", "sow"})]
        return [*words, list({("ash", 1), ("elm", 2), ("oak", 3), ("yew", 4)})]

    (path := tmp_path / "code").write_bytes(functions.export(orders)[1])
    program = f"import pickle; d = open({str(path)!r}, 'rb').read()\n"
    program += "a, b = pickle.loads(d), pickle.loads(d); assert a() == b()"
    for seed in range(1, 13):
        environment = {**os.environ, "PYTHONHASHSEED": str(seed)}
        subprocess.run([sys.executable, "-c", program], env=environment, check=True)
