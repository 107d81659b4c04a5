"""Tests that a receiver sees a sequence of values exactly as with plain cloudpickle."""

import pickle
import subprocess
import sys
from collections.abc import Iterator
from types import ModuleType
from typing import Any

import cloudpickle
import pytest

from tests.zray.serialization.code_table import runtime_with
from zray.serialization import blob, sources
from zray.serialization.functions import export

pytestmark = [pytest.mark.no_retry, pytest.mark.slow]

RECEIVER = """
import pickle, sys, types
from zray.serialization import blob, sources
sequence, code = pickle.load(sys.stdin.buffer)
functions = types.SimpleNamespace(fetch=code.__getitem__, put=code.__setitem__)
functions.put_if_room = lambda *entry: not functions.put(*entry)
runtime = types.SimpleNamespace(functions=functions)
sources.set_current(lambda: runtime)
kept, results = [], []
for data, expression in sequence:
    variables = {"v": blob.decode(data), "kept": kept, "blob": blob, "code": code}
    results.append(eval(expression, variables))
pickle.dump(results, sys.stdout.buffer)
"""
IMPORTS = "import abc, collections, dataclasses, enum, functools, random, types, typing, numpy\n"


@pytest.fixture
def code() -> Iterator[dict[bytes, bytes]]:
    stored: dict[bytes, bytes] = {}
    runtime = runtime_with(stored)
    sources.set_current(lambda: runtime)
    yield stored
    sources.set_current(lambda: None)


def run(source: str) -> dict[str, Any]:
    variables: dict[str, Any] = {"__name__": "__main__"}
    exec(compile(IMPORTS + source, "<string>", "exec", dont_inherit=True), variables)
    return variables


def encode(value: Any) -> bytes:
    return blob.to_bytes(blob.encode(value))


def receive(sequence: list[tuple[bytes, str]], code: dict[bytes, bytes]) -> list[Any]:
    """Load all values in one new process, and return the results of their expressions."""
    command = [sys.executable, "-c", RECEIVER]
    done = subprocess.run(command, input=pickle.dumps((sequence, code)), capture_output=True)
    assert done.returncode == 0, done.stderr.decode()
    return pickle.loads(done.stdout)


def method(body: str, before: str = "", bases: str = "") -> str:
    return f"{before}\nclass C({bases}):\n    n = 0\n    def f(self): {body}\n"


HELPER = "def helper(a=1, *, b=1): return a, b, helper.__name__, getattr(helper, 'gain', 0)"
TABLE = """
class Marker: pass
EMPTY = {}
class C:
    DEFAULT = EMPTY
    def __init__(self): self.slots = [EMPTY, 1]
    def f(self): return [slot is EMPTY for slot in self.slots], self.slots[0] is C.DEFAULT
"""
REGISTRY = """
class C:
    seen, count = [], 0
    def __init__(self): self.x = 1
    def __setstate__(self, state): C.seen.append(self); C.count += 1
class D:
    kind = C
"""
BASE = "class Base:\n    rate = 1\nclass C(Base): pass\nclass D(Base): pass"
SHARED = "X = {}\nclass C:\n    def f(self): return X\nclass D:\n    def f(self): return X"
COUNTER = (
    "def make():\n    n = 0\n    def up():\n        nonlocal n; n += 1; return n\n    return up"
)

# Each case has a program, a value, an expression, and the changes between two values.
CASES: dict[str, tuple[str, ...]] = {
    "flag set back": (method("return ON", "ON = True"), "C()", "v.f()", *["ON = not ON"] * 3),
    "equal values": (method("return repr(X)", "X = 1"), "C()", "v.f()", "X = True", "X = 1.0"),
    "late global": (method("return X"), "C()", "'X' in v.f.__globals__", "X = 1"),
    "key renamed": (method("return X", "X = {'a': 1}"), "C()", "v.f()", "X['b'] = X.pop('a')"),
    "item moved": (
        *(method("return X", "X = [[1, 2], [3]]"), "C()", "v.f()"),
        "X[1].insert(0, X[0].pop())",
    ),
    "bound C method": (method("return get(1)", "X = {}; get = X.get"), "C()", "v.f()", "X[1] = 2"),
    "seed": (method("return d()", "R = random.Random(1); d = R.random"), "C()", "v.f()", "d()"),
    "helper of a class": (
        *(method("return helper()", HELPER), "C()", "v.f()", "helper.__defaults__ = (2,)"),
        *("helper.__kwdefaults__['b'] = 3", "helper.__name__ = 'other'"),
        *("helper.__code__ = (lambda a, *, b: -a).__code__", "helper.gain = 4"),
    ),
    "function": (
        *(HELPER, "helper", "v()", "helper.__defaults__ = (2,)", "helper.__name__ = 'other'"),
        *("helper.gain = 4", "helper.__code__ = (lambda a, *, b: -a).__code__"),
    ),
    "module made by the program": (
        *(method("return m.x", "m = types.ModuleType('m'); m.x = 1"), "C(), lambda: m.x"),
        *("v[0].f(), v[1]()", "m.x = 2"),
    ),
    "enum": ("X = 1\nclass C(enum.Enum):\n  A = 1\n  def f(s): return X", "C.A", "v.f()", "X = 2"),
    "named tuple": (
        *(method("return X", "X = 1", "collections.namedtuple('B', 'a')"), "C(1)"),
        *("v.f()", "X = 2"),
    ),
    "metaclass": (
        *("class M(type): x = 1\nclass C(metaclass=M): pass", "C()", "type(v).x", "M.x = 2"),
    ),
    "virtual subclass": (
        *("class C(abc.ABC): pass", "C()", "isinstance(1, type(v))", "C.register(int)"),
    ),
    "str subclass": (
        method("return X.a", "class S(str): pass\nX = S(); X.a = 1"),
        *("C()", "v.f()", "X.a = 2"),
    ),
    "base through a sibling": (BASE, "next(order)()", "v.rate", *["Base.rate ^= 3"] * 3),
    "subclass hook": (
        "class B:\n    all = []\n    def __init_subclass__(c): B.all.append(c.__name__)\n"
        "class C(B): pass",
        *("C()", "set(v.all)"),
    ),
    "write to an attribute": (method("C.n += 1; return C.n"), "C()", "v.f()"),
    "write to a global": (method("global X; X += 1; return X", "X = 0"), "C()", "v.f()"),
    "write to a cell": (method("return up()", COUNTER + "\nup = make()"), "C()", "v.f()"),
    "write to a function": (
        *(method("helper.gain = helper()[3] + 1; return helper()", HELPER), "C()", "v.f()"),
    ),
    "write to a default": (
        *("class C:\n    def f(self, a=[]): a.append(1); return len(a)", "C()", "v.f()"),
    ),
    "write to an array": (method("X[0] += 1; return X[0]", "X = numpy.ones(2)"), "C()", "v.f()"),
    "write to a passed function": (COUNTER, "make()", "v()"),
    "list kept by a task": (
        *(method("return X", "X = []"), "C()"),
        "kept.append(v.f()), kept[0].append(1), len(v.f())",
    ),
    "view kept by a task": (
        *(method("return X", "X = numpy.zeros(2)"), "C()"),
        "kept.append(v.f()[:1]), kept[0].fill(1), v.f().sum()",
    ),
    **{
        f"sentinel {value}": (TABLE.format(value), "C()", "v.f()")
        for value in ("Marker()", "object()", "[]", "'empty'", "(1, 'a')", "lambda: 0")
    },
    **{
        f"two classes share {value}": (SHARED.format(value), "C(), D()", "v[0].f() is v[1].f()")
        for value in ("[]", "'text'", "lambda: 0")
    },
    "functions share globals": (
        "X = 0\ndef put():\n    global X; X += 1\ndef get(): return X",
        *("put, get", "v[0](), v[1]()"),
    ),
    "two functions of one code": (COUNTER, "make(), make()", "v[0](), v[1](), v[0] is v[1]"),
    "registering instances": (REGISTRY, "[C(), C(), C()]", "len(v[0].seen), v[0].count"),
    "registering, then another class": (REGISTRY, "[C(), D(), C()]", "len(v[0].seen), v[0].count"),
    "replaced method": (method("return 1") + "m = C().f", "m", "v()", "C.f = lambda self: 2"),
}


@pytest.mark.parametrize("case", CASES)
def test_the_receiver_gets_what_cloudpickle_gives(code: dict[bytes, bytes], case: str) -> None:
    source, value, expression, *changes = CASES[case]
    program = run(source + "\norder = (globals()[name] for name in 'CDC' * 9)")
    ours: list[tuple[bytes, str]] = []
    theirs: list[tuple[bytes, str]] = []
    for change in ("pass", *changes):
        exec(change, program)
        for _ in range(3):
            sent = eval(value, program)
            ours.append((encode(sent), expression))
            theirs.append((cloudpickle.dumps(sent), expression))
    # Old values arrive again after newer ones.
    assert receive(ours + ours[:2], code) == receive(theirs + theirs[:2], code)


@pytest.mark.parametrize(
    ("source", "value"),
    [
        ("@dataclasses.dataclass\nclass C:\n    a: list[int] | None\n    b: str = 'xy'", "C([])"),
        ("@dataclasses.dataclass(frozen=True, slots=True)\nclass C:\n    a: int", "C(1)"),
        ("class C(typing.NamedTuple):\n    left: typing.Optional[int] = 1", "C(), {'left': 1}"),
        ("C = collections.namedtuple('C', 'left right')", "C(1, 2), {'left': 1}"),
        ("class C(enum.IntFlag):\n    A = 1\n    B = 2", "C.A | C.B"),
        ("class C(enum.StrEnum):\n    A = 'text'", "C.A"),
        ("T = typing.TypeVar('T')\nclass C(typing.Generic[T], abc.ABC): pass", "C()"),
        ("class C:\n    @functools.cached_property\n    def a(self): return numpy.pi", "C()"),
        (method("return X", "X = {'sizes': [1, 2], 'w': numpy.ones(3)}"), "C()"),
        (BASE + "\nBase.f = lambda self: 1; Base.name = 'base'", "C(), D(), Base()"),
    ],
)
def test_common_classes_are_sent_by_digest(code: dict[bytes, bytes], source: str, value: str):
    sent = eval(value, run(source))
    encode(sent)
    data = encode(sent)
    assert b"skeleton" not in data
    assert receive([(data, "type(v).__name__")] * 2, code) == [type(sent).__name__] * 2


def test_a_cache_of_a_function_is_empty_for_each_task(code: dict[bytes, bytes]) -> None:
    program = run(method("return g(1), g.cache_info().hits", "g = functools.cache(lambda x: x)"))
    assert receive([(encode(program["C"]()), "v.f()")] * 2, code) == [(1, 0)] * 2


def test_a_new_overload_of_a_function_arrives(code: dict[bytes, bytes]) -> None:
    program = run(method("return g(1)", "g = functools.singledispatch(lambda x: 'any')"))
    sequence = [(encode(program["C"]()), "v.f()")]
    exec("g.register(int, lambda x: 'int')", program)
    sequence += [(encode(program["C"]()), "v.f()"), (encode(program["g"]), "v(1)")]
    assert receive(sequence, code) == ["any", "int", "int"]


def test_an_attribute_that_a_task_adds_is_gone_for_the_next(code: dict[bytes, bytes]) -> None:
    program = run(method("type(self).rate += 1; return self.rate", "class B: rate = 1", "B"))
    assert receive([(encode(program["C"]()), "v.f()")] * 3, code) == [2] * 3


def test_an_attribute_that_an_actor_adds_to_its_global_stays(code: dict[bytes, bytes]) -> None:
    program = run("class C: pass\ndef setup(): C.device = 'cpu'")
    sequence = [(export(program["setup"])[1], "kept.append(v) or v()")]
    assert receive([*sequence, (encode(program["C"]()), "v.device")], code) == [None, "cpu"]


def test_an_attribute_that_the_sender_deletes_is_deleted(code: dict[bytes, bytes]) -> None:
    program = run(BASE + "\nC.rate = 2")
    sequence = [(encode(program["C"]()), "kept.append(v) or v.rate")]
    del program["C"].rate
    assert receive([*sequence, (encode(program["C"]()), "v.rate")], code) == [2, 1]


def test_an_old_remote_function_does_not_revert_later_arguments(code: dict[bytes, bytes]) -> None:
    program = run("class C: rate = 1\ndef old(): return C.rate")
    function = export(program["old"])[1], "v()"
    program["C"].rate = 2
    argument = encode(program["C"]()), "v.rate"
    assert receive([argument, function, argument], code) == [2, 1, 2]


def test_a_result_carries_what_its_task_wrote_to_the_class(code: dict[bytes, bytes]) -> None:
    data = encode(run(method("C.n += 1"))["C"]())
    again = "blob.to_bytes(blob.encode(v)), code"
    results = receive([(data, again), (data, f"v.f() or ({again})"), (data, again)], code)
    assert receive([(each, "v.n") for each, _code in results], results[-1][1]) == [0, 1, 0]


@pytest.mark.parametrize("value", ["Marker()", "object()"])
def test_a_sentinel_keeps_its_identity_when_it_returns(code: dict[bytes, bytes], value: str):
    table = run(TABLE.format(value))["C"]()
    (returned,) = receive([(encode(table), "blob.to_bytes(blob.encode(v))")], code)
    assert blob.decode(returned).f() == table.f() == ([True, False], True)


def test_a_function_that_is_read_back_has_its_old_globals(code: dict[bytes, bytes]) -> None:
    program = run("X = 1\ndef f(): return X")
    data = encode(program["f"])
    program["X"] = 2
    assert blob.decode(data)() == 1


def test_a_submodule_that_is_imported_later_is_imported_by_the_receiver(code, monkeypatch) -> None:
    program = run(method("return wsgiref.validate.__name__", "import wsgiref"))
    monkeypatch.delitem(sys.modules, "wsgiref.validate", raising=False)
    values = program["C"](), eval("lambda: wsgiref.validate.__name__", program)
    encode(values)
    exec("import wsgiref.validate", program)
    for value, expression in zip(values, ("v.f()", "v()"), strict=True):
        assert receive([(encode(value), expression)], code) == ["wsgiref.validate"]


def test_a_module_that_is_registered_by_value_is_sent(code, monkeypatch) -> None:
    module = ModuleType("settings_by_value")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    exec("X = 0\ndef f(): return X\nclass C:\n    def f(self): return X", vars(module))
    encode((module.f, module.C()))
    cloudpickle.register_pickle_by_value(module)
    try:
        sequence = []
        for module.X in (1, 2, 1):
            sequence += [(encode(module.f), "v()"), (encode(module.C()), "v.f()")]
            sequence += [(encode(lambda: module.X), "v()")]
    finally:
        cloudpickle.unregister_pickle_by_value(module)
    assert receive(sequence, code) == [1, 1, 1, 2, 2, 2, 1, 1, 1]
