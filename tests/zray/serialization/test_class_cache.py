"""Tests that by-value classes and functions are sent once, with cloudpickle's semantics."""

import functools
import random
import subprocess
import sys
from collections.abc import Iterator
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import zray
from tests.zray.serialization.code_table import runtime_with
from zray.errors import SerializationError
from zray.serialization import blob, class_cache, script_catalog, sources
from zray.serialization.exception_pickler import dump_exception

pytestmark = pytest.mark.slow

PROGRAM = """
import dataclasses, enum, threading, typing

SCALE = 2
TABLE = [1]

@dataclasses.dataclass
class Point:
    x: int
    STEP = 1

    def scaled(self):
        return self.x * SCALE * self.STEP

class Below(Point):
    def scaled(self):
        return -super().scaled()

class Pair(typing.NamedTuple):
    left: int

class Colour(enum.Enum):
    RED = 1

class Slotted:
    __slots__ = ("x", "__dict__")

class Stateful:
    def __getstate__(self):
        return {"x": self.x + 1}

class Restored:
    def __setstate__(self, state):
        self.x = -state["x"]

class Empty:
    pass

def filled(cls, x):
    made = cls()
    made.x = x
    made.me = made
    return made

def scale(x):
    return x * SCALE

def call_scale(x):
    return scale(x) + 1

def count_up(x):
    global SCALE
    SCALE += 1
    return x

def read_table(x):
    return TABLE[0]

def adder(y):
    return lambda x: x + y

def with_default(x, y=2):
    return x + y

def countdown():
    def down(x):
        return x and down(x - 1)
    return down

class Number:
    def __init__(self, x):
        self.x = x

    def __radd__(self, x):
        return self.x + x

def counter():
    count = 0
    def next_one():
        nonlocal count
        count += 1
        return count
    return next_one

next_one = counter()

def numbered(x):
    return next_one()

def rate():
    pass

rate.value = 2

def rated(x):
    return x * rate.value

def with_late(x):
    return x * LATE

def send_early(send):
    class Early:
        def later(self):
            return Later()

    data = send(Early())

    class Later:
        pass

    return data

class WithTable:
    def read(self):
        return TABLE[0]

class WithList:
    items = [1]
    table = {"sizes": [2]}

@dataclasses.dataclass
class Settings:
    rate: float = 0.5
    sizes: list = dataclasses.field(default_factory=lambda: [SCALE, 3])

class WithSettings:
    settings = Settings()

    def read(self):
        return self.settings.rate + self.settings.sizes[0]

class RefusedError(Exception):
    def __init__(self, code, text):
        super().__init__(text)
        self.code = code

acquire = threading.Lock().acquire

class LockedError(ValueError):
    def wait(self):
        return acquire()

class WithLock:
    lock = threading.Lock()
"""
READER = """
import pickle, sys
from types import SimpleNamespace
from zray.serialization import blob, sources
data, code = pickle.load(sys.stdin.buffer)
runtime = SimpleNamespace(functions=SimpleNamespace(fetch=code.__getitem__))
sources.set_current(lambda: runtime)
print([eval(sys.argv[1], {"value": blob.decode(each)}) for each in data])
"""


class Keeper:
    """A fake runtime that stores code by its hash."""

    def __init__(self) -> None:
        self.code: dict[bytes, bytes] = {}

    functions = property(lambda self: self)

    def put(self, identity: bytes, data: bytes) -> None:
        if data.startswith(b"\x80"):  # Skips source texts, which are not pickles.
            self.code[identity] = data

    def put_if_room(self, identity: bytes, data: bytes) -> bool:
        self.put(identity, data)
        return True

    def fetch(self, identity: bytes) -> bytes:
        return self.code[identity]


@pytest.fixture
def keeper() -> Iterator[Keeper]:
    made = Keeper()
    sources.set_current(lambda: made)
    yield made
    sources.set_current(lambda: None)


@pytest.fixture
def program() -> dict[str, Any]:
    """Return the variables of a program whose module is __main__."""
    variables: dict[str, Any] = {"__name__": "__main__"}
    main = sys.modules["__main__"]
    # dataclasses and enum inspect a class's module while they create it.
    exec(PROGRAM, variables)
    assert sys.modules["__main__"] is main
    return variables


def sent(value: Any) -> bytes:
    return blob.to_bytes(blob.encode(value))


def read_elsewhere(data: list[bytes], keeper: Keeper, expression: str) -> str:
    """Evaluate an expression for each value, in a process that has none of its code."""
    import pickle

    return subprocess.run(
        [sys.executable, "-c", READER, expression],
        input=pickle.dumps((data, keeper.code)),
        capture_output=True,
        check=True,
    ).stdout.decode()


def test_the_code_of_a_class_is_sent_once(keeper: Keeper, program: dict[str, Any]) -> None:
    first, second = sent(program["Point"](1)), sent(program["Point"](2))
    assert len(keeper.code) == 1
    assert len(first) == len(second) < 200
    assert (
        read_elsewhere([first, second], keeper, "(value.x, value.scaled())") == "[(1, 2), (2, 4)]\n"
    )


@pytest.mark.parametrize(
    ("make", "expression", "expected"),
    [
        ("Below(3)", "value.scaled()", -6),
        ("Pair(4)", "value.left", 4),
        ("Colour.RED", "value.value", 1),
        ("[Point(1), {'a': Pair(2)}]", "value[1]['a'].left", 2),
        ("filled(Slotted, 5)", "value.me.x", 5),
        ("filled(Stateful, 5)", "value.x", 6),
        ("filled(Restored, 5)", "value.x", -5),
        ("filled(Empty, 5)", "value.me.me.x", 5),
        ("[Empty()] * 2", "(value[0] is value[1]) + len(vars(value[0]))", 1),
    ],
)
def test_a_class_is_sent_with_everything_it_needs(
    keeper: Keeper, program: dict[str, Any], make: str, expression: str, expected: int
) -> None:
    data = sent(eval(make, program))
    assert read_elsewhere([data], keeper, expression) == f"[{expected}]\n"


def test_a_changed_attribute_or_global_variable_is_seen(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    point = program["Point"](1)
    data = [sent(point)]
    program["SCALE"] = 3
    data.append(sent(point))
    program["Point"].STEP = 5
    data.append(sent(point))
    program["Point"].scaled = lambda self: 7
    data.append(sent(point))
    program["Point"].more = 1
    data.append(sent(point))
    assert len(keeper.code) == 5
    for one, expected in zip(data, (2, 3, 15, 7, 7), strict=True):
        assert read_elsewhere([one], keeper, "value.scaled()") == f"[{expected}]\n"


def test_a_class_with_state_that_cannot_be_tracked_is_not_cached(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    program["WithList"].items = [program["WithLock"].lock]
    with pytest.raises(SerializationError, match="lock"):
        sent(program["WithList"]())
    program["WithList"].items = [bytearray(b"1")]
    data = sent(program["WithList"]())
    assert not keeper.code
    assert b"_make_skeleton_class" in data


def test_a_change_within_a_list_a_dict_or_an_object_is_seen(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    with_list, with_settings = program["WithList"], program["WithSettings"]
    lists, objects = [], []
    for change in (
        lambda: None,
        lambda: with_list.items.append(2),
        lambda: with_list.table["sizes"].append(3),
        lambda: with_list.table.update(more=4),
    ):
        change()
        lists += [sent(with_list()), sent(with_list())]
    for change in (
        lambda: None,
        lambda: setattr(with_settings.settings, "rate", 1.5),
        lambda: with_settings.settings.sizes.insert(0, 7),
    ):
        change()
        objects += [sent(with_settings())]
    assert len(keeper.code) == 4, "a class that refers to an instance is not cached"
    expression = "(len(value.items), len(value.table['sizes']), len(value.table))"
    expected = [(1, 1, 1), (2, 1, 1), (2, 2, 1), (2, 2, 2)]
    assert read_elsewhere(lists[::2], keeper, expression) == f"{expected}\n"
    assert read_elsewhere(objects, keeper, "value.read()") == "[2.5, 3.5, 8.5]\n"


def test_a_class_with_a_small_array_is_resent_only_when_the_array_changes(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    with_list = program["WithList"]
    with_list.items = np.zeros(4)
    data = [sent(with_list()), sent(with_list())]
    assert len(keeper.code) == 1
    with_list.items[3] = 5
    data.append(sent(with_list()))
    added = "(value.items.__iadd__(1), int(value.items.sum()))[1]"
    assert read_elsewhere(data, keeper, added) == "[4, 4, 9]\n", (
        "a class that a reader has modified is not cached"
    )
    with_list.items = np.zeros(100_000)
    sent(with_list())
    assert len(keeper.code) == 2, "comparing a large class would cost as much as sending it"


@pytest.mark.parametrize(
    ("value", "is_sent_once"),
    [
        *((each, True) for each in (Path("/a"), Decimal(1), np.float32(1), np.dtype("f4"))),
        *((each, False) for each in (np.dtype([("a", "f4")]), np.array([None]), random.Random(0))),
    ],
    ids=lambda each: type(each).__name__,
)
def test_immutable_library_values_do_not_prevent_caching_a_class(
    keeper: Keeper, program: dict[str, Any], value: Any, is_sent_once: bool
) -> None:
    program["WithList"].items = value
    sent(program["WithList"]())
    assert bool(keeper.code) == is_sent_once


@pytest.mark.parametrize("wrap", [functools.lru_cache, zray.remote])
def test_changes_to_the_globals_of_a_cached_or_remote_function_are_seen(
    keeper: Keeper, program: dict[str, Any], wrap: Any
) -> None:
    program["WithList"].items = [wrap(program["scale"])]
    data = []
    for scale in (2, 2, 3):
        program["SCALE"] = scale
        data.append(sent(program["WithList"]()))
    assert len(keeper.code) == (2 if wrap is zray.remote else 0)
    assert read_elsewhere(data, keeper, "value.items[0].__wrapped__(1)") == "[2, 2, 3]\n"


def test_a_local_class_is_cached_from_its_second_use(
    keeper: Keeper,
) -> None:
    rate = 2

    class Local:
        def read(self):
            return rate

    data = [sent(Local())]
    assert not keeper.code
    data += [sent(Local()), sent(Local())]
    assert len(keeper.code) == 1
    rate = 3
    data.append(sent(Local()))
    assert read_elsewhere(data, keeper, "value.read()") == "[2, 2, 2, 3]\n"
    assert type(blob.decode(data[-1])) is Local


def test_a_readers_change_to_a_class_list_is_reset_for_the_next_value(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    data = [sent(program["WithList"]())] * 3
    added = "(value.items.append(2), len(value.items))[1]"
    assert read_elsewhere(data, keeper, added) == "[2, 2, 2]\n"


@pytest.mark.parametrize("items", [[1], np.ones(4)], ids=["list", "array"])
def test_a_reader_loads_mutable_class_data_again_only_if_a_task_has_kept_it(
    keeper: Keeper, program: dict[str, Any], items: Any
) -> None:
    program["WithList"].items = items
    data = [sent(program["WithList"]())] * 3
    cached = "[*__import__('sys').modules['zray.serialization.class_cache']._loaded.values()]"
    kept = "vars(__import__('sys')).setdefault('kept', [])"
    distinct = f"len(set(map(id, {kept})))"
    loads = f"({kept}.extend({cached}), {distinct})[1]"
    assert read_elsewhere(data, keeper, loads) == "[1, 1, 1]\n"
    copies = f"({kept}.append(value.items), {distinct})[1]"
    assert read_elsewhere(data, keeper, copies) == "[1, 2, 3]\n"


def test_a_dataclass_whose_fields_have_factories_is_sent_once(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    data = [sent(program["Settings"](rate)) for rate in (1, 2)]
    assert len(keeper.code) == 1
    expression = "(value.rate, type(value)().sizes)"
    assert read_elsewhere(data, keeper, expression) == "[(1, [2, 3]), (2, [2, 3])]\n"


def test_an_exception_carries_its_class_by_value(keeper: Keeper, program: dict[str, Any]) -> None:
    data = [dump_exception(program["RefusedError"](code, "no")) for code in (3, 4)]
    assert not keeper.code
    expression = "(value.code, str(value), type(value).__name__)"
    expected = "[(3, 'no', 'RefusedError'), (4, 'no', 'RefusedError')]\n"
    assert read_elsewhere(data, keeper, expression) == expected
    assert type(blob.decode(data[0])) is program["RefusedError"]


def test_an_exception_whose_class_cannot_be_sent_arrives_as_its_ancestor(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    error = blob.decode(dump_exception(program["LockedError"]("no")))
    assert type(error) is ValueError
    assert error.args == ("no",)
    assert "its class" in error.__notes__[0]


def test_a_constantly_changing_class_is_uploaded_a_bounded_number_of_times(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    """The GCS never deletes uploaded code."""
    data = []
    for step in range(100):
        program["Point"].STEP = step
        data.append(sent(program["Point"](1)))
    assert len(keeper.code) < 20
    assert read_elsewhere(data[-2:], keeper, "value.STEP") == "[98, 99]\n"


def test_changes_that_other_processes_made_to_a_class_do_not_affect_the_sender(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    point = program["Point"](1)
    first = sent(point)
    program["Point"].STEP = 5
    changed = sent(point)  # As a worker that has changed the class would send it.
    program["Point"].STEP = 1
    class_cache._sent_by_digest.clear()
    assert type(blob.decode(changed)) is program["Point"]
    assert read_elsewhere([sent(point), first], keeper, "value.STEP") == "[1, 1]\n"


def test_the_code_of_a_function_is_sent_once(keeper: Keeper, program: dict[str, Any]) -> None:
    source = "lambda x: call_scale(x) + Point(x).scaled()"
    function = eval(f"lambda: {source}", program)
    data = [sent(function()), sent([function()])]  # Two functions with the same code object.
    assert len(keeper.code) == 4, "three functions and a class"
    assert all(len(each) < 300 for each in data)
    assert read_elsewhere(data[:1] * 2, keeper, "value(2)") == "[9, 9]\n"
    program["SCALE"] = 3
    data.append(sent(function()))
    assert read_elsewhere(data[2:], keeper, "value(2)") == "[13]\n"


@pytest.mark.parametrize(
    ("make", "expected"),
    [("count_up", 2), ("read_table", 1), ("counter()", 1), ("numbered", 1)],
)
def test_a_function_is_new_at_each_load(
    keeper: Keeper, program: dict[str, Any], make: str, expected: int
) -> None:
    data = [sent(eval(make, program)) for _ in range(2)]
    call = "value()" if make == "counter()" else "value(2)"
    assert read_elsewhere(data, keeper, call) == f"[{expected}, {expected}]\n"


@pytest.mark.parametrize(
    ("make", "expected"),
    [
        ("adder(3)", "(5, 'adder.<locals>.<lambda>', None)"),
        ("adder(TABLE[0])", "(3, 'adder.<locals>.<lambda>', None)"),
        ("adder(Number(3))", "(5, 'adder.<locals>.<lambda>', None)"),
        ("with_default", "(4, 'with_default', (2,))"),
        ("countdown()", "(0, 'countdown.<locals>.down', None)"),
    ],
)
def test_functions_with_different_captured_values_share_their_code(
    keeper: Keeper, program: dict[str, Any], make: str, expected: str
) -> None:
    data = [sent(eval(make, program)) for _ in range(4)]
    assert sum(b"class" not in each for each in keeper.code.values()) == 1
    assert len(data[3]) < 300
    told = read_elsewhere(data, keeper, "value(2), value.__qualname__, value.__defaults__")
    assert told == f"[{', '.join([expected] * 4)}]\n"


def test_each_session_publishes_the_source_text() -> None:
    """Regression: the second session's workers waited for the text forever."""
    texts = []
    for _ in range(2):
        kept: dict[bytes, bytes] = {}
        sources.set_current(partial(runtime_with, kept))
        for number in range(3):
            sent(lambda number=number: number)
        texts.append([data for data in kept.values() if not data.startswith(b"\x80")])
    sources.set_current(lambda: None)
    assert texts[0]
    assert texts[1] == texts[0]


def test_a_function_keeps_its_assigned_docstring(keeper: Keeper, program: dict[str, Any]) -> None:
    for number in range(4):
        function = program["adder"](number)
        function.__doc__ = f"Add {number}."
        assert blob.decode(sent(function)).__doc__ == f"Add {number}."


def test_a_function_that_uses_a_loop_variable_is_uploaded_once(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    """The GCS never deletes uploaded code, and workers would fetch it for each task."""
    data = []
    for scale in range(6):
        program["SCALE"] = scale
        data.append(sent(program["scale"]))
    assert len(keeper.code) == 1
    assert read_elsewhere(data, keeper, "value(2)") == "[0, 2, 4, 6, 8, 10]\n"
    assert [blob.decode(each)(2) for each in data] == [0, 2, 4, 6, 8, 10], (
        "the functions also work in the process that defined them"
    )


def test_functions_with_the_same_code_and_different_globals_are_distinguished(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    """Regression: a worker that had received two versions forwarded the second as the first."""
    other: dict[str, Any] = {"__name__": "__main__"}
    exec(PROGRAM, other)
    other["SCALE"] = 3
    data = [sent(each["scale"]) for each in (program, other, program)]
    assert read_elsewhere(data, keeper, "value(2)") == "[4, 6, 4]\n"


def test_late_globals_and_function_attributes_are_seen(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    # LATE is not defined yet, so calling this copy would raise NameError.
    sent(program["with_late"])
    program["LATE"] = 3
    data = [sent(program["with_late"]), sent(program["rated"])]
    program["rate"].value = 4
    data.append(sent(program["rated"]))
    assert read_elsewhere(data, keeper, "value(2)") == "[6, 4, 8]\n"


def test_a_class_may_name_one_that_does_not_exist_yet(
    keeper: Keeper, program: dict[str, Any]
) -> None:
    data = program["send_early"](sent)
    assert read_elsewhere([data], keeper, "type(value).__name__") == "['Early']\n"


def test_without_a_session_a_class_is_pickled_by_value(program: dict[str, Any]) -> None:
    data = sent(program["Point"](3))
    assert read_elsewhere([data], Keeper(), "value.x") == "[3]\n"


@pytest.mark.reaches("serialization.class_cache._ENTRIES_MAX", 3)
def test_redefined_classes_do_not_accumulate(
    keeper: Keeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    import gc
    import weakref

    for cache in ("_sent", "_sent_by_digest"):
        monkeypatch.setattr(class_cache, cache, {})
    made = []
    for _ in range(6):  # As when a notebook cell is run again.
        variables: dict[str, Any] = {"__name__": "__main__"}
        exec(PROGRAM, variables)
        sent(variables["Point"](1))
        made.append(weakref.ref(variables["Point"]))
    variables.clear()
    gc.collect()
    assert sum(each() is not None for each in made) <= 3


@pytest.mark.reaches("serialization.class_cache._ENTRIES_MAX", 1)
def test_an_exception_may_have_more_classes_than_its_reader_caches(keeper: Keeper) -> None:
    """Regression: the reader asked the GCS for an evicted definition that only the pickle had."""
    variables: dict[str, Any] = {"__name__": "__main__"}
    source = "class Inner: size = 1\nclass Outer: inner = Inner\nclass Other: pass"
    exec(source, variables)
    error = ValueError([variables[name]() for name in ("Outer", "Other", "Inner")])
    data = sent(dump_exception(error))
    expression = (
        "[type(a[2]) is a[0].inner and a[2].size for a in __import__('pickle').loads(value).args]"
    )
    assert read_elsewhere([data], keeper, expression) == "[[1]]\n"


@pytest.mark.reaches("serialization.script_catalog._DEFINITION_BYTES_MAX", 5000)
def test_a_catalog_has_no_pickle_of_a_definition_that_captures_large_data() -> None:
    def capturing(nbytes: int) -> Any:
        variables: dict[str, Any] = {"__name__": "__main__", "TABLE": bytes(nbytes)}
        return eval("lambda: TABLE", variables)

    assert script_catalog._pickle(capturing(10)) is not None
    assert script_catalog._pickle(capturing(5000)) is None
