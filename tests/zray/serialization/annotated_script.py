"""A script with every kind of annotated code. Each check must pass in the process that loads it."""

import abc
import dataclasses
import functools
import inspect
import sys
import threading
import typing
import urllib.parse
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypedDict, get_type_hints

import attrs
import msgspec
import pydantic

from zray.protocol import version
from zray.serialization import blob

if TYPE_CHECKING:
    from decimal import Decimal

LOCK = threading.Lock()
CHECKS = {}
LAZY = "lazy_"
"""The prefix of the checks that need cluster version 8."""


def check(function):
    CHECKS[function.__name__] = function


def raises_name_error(read):
    try:
        read()
    except NameError:
        return True
    return False


class Guarded:
    lock = LOCK


class Plain:
    size: int


def locked(a: Annotated[int, LOCK, "kept"], b: list[Guarded] | None, c: Plain) -> Guarded:
    return a


def unknown(a: Decimal, b: list[Decimal], c: Plain, d: 1 / 0 = 0):
    return a


def partly_known(a: Decimal, b: list[Decimal], c: Plain):
    return a


@check
def functions():
    hints = {"a": Annotated[int, "kept"], "b": list[Any] | None, "c": Plain, "return": Any}
    assert get_type_hints(locked, include_extras=True) == hints
    assert unknown(1, 2, 3) == 1

    type Inner = Annotated[int, LOCK]

    def nested(a: Annotated[int, LOCK], b: Plain, c: Inner):
        pass

    assert get_type_hints(nested) == {"a": int, "b": Plain, "c": Inner}


@check
def lazy_annotations():
    assert partly_known.__annotations__ == {"a": "Decimal", "b": "list[Decimal]", "c": Plain}
    assert Row.__annotations__["count"] is int


@dataclasses.dataclass(slots=True)
class Record:
    count: Annotated[int, LOCK]
    price: Decimal
    following: Record | None = None
    seed: dataclasses.InitVar[Guarded] = None

    def add(self, other: Callable[[Guarded], int]) -> Decimal:
        return self.count + other


class Row(NamedTuple):
    count: Annotated[int, LOCK]
    price: Decimal = 0


class Entry(TypedDict, extra_items=Annotated[str, LOCK]):
    count: typing.NotRequired[Annotated[int, LOCK]]
    plain: Plain


class Priced(Entry):
    price: Decimal


@attrs.define
class Defined:
    count: Annotated[int, LOCK]
    price: Decimal = 0


@check
def records():
    assert dataclasses.fields(Record)[0].type is int
    assert (Record(1, 2).add(2), Row(1), Defined(1).count) == (3, (1, 0), 1)
    assert get_type_hints(Entry) == {"count": int, "plain": Plain}
    assert Priced.__required_keys__ == {"plain", "price"}


class Base(abc.ABC):
    Unit = int

    @abc.abstractmethod
    def other(self): ...

    def run(self, amount: Unit, lock: Guarded = None) -> Plain:
        return amount


class Wrapper:
    def __init__(self, function):
        functools.update_wrapper(self, function)

    def __call__(self, *arguments):
        return self.__wrapped__(*arguments)


def decorate(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


@functools.singledispatch
def dispatched(value: Decimal, lock: Guarded = None):
    return "other"


@dispatched.register
def _(value: int, lock: Guarded = None):
    return "int"


class Methods:
    @functools.cached_property
    def cached(self) -> Guarded:
        return 1

    @functools.singledispatchmethod
    def pick(self, value: Annotated[Decimal, LOCK]):
        return 2


OF_METHOD = Wrapper(Base.run)
SIGNED = decorate(locked)
SIGNED.__signature__ = inspect.signature(locked)
WRAPPERS = [
    wrap(function)
    for function in (locked, unknown)
    for wrap in (
        *(Wrapper, decorate, functools.partial, functools.lru_cache, staticmethod),
        lambda each: functools.update_wrapper(functools.partial(each), each),
    )
]
CACHED = functools.cache(locked)


@check
def wrappers():
    assert OF_METHOD(None, 3) == 3
    assert get_type_hints(OF_METHOD) == {"amount": int, "lock": Any, "return": Plain}
    assert {each(1, 2, 3) for each in (*WRAPPERS, SIGNED)} == {1}
    assert get_type_hints(CACHED)["c"] is Plain
    assert (dispatched(1), dispatched(""), Methods().cached) == ("int", "other", 1)
    assert Methods().pick(0) == 2


type Json = dict[str, Json] | list[Json] | int
type Money = Decimal | int
type Tree[T: int = bool, *Ts = *tuple[int], **P = [str]] = tuple[T, list[Tree[T]]]
type Even = list[Odd]
type Odd = list[Even] | Annotated[int, LOCK]
type Shape = Circle | None
type Simple[T] = list[T]
Old = typing.TypeVar("Old", bound=Plain, default=Plain, covariant=True)


class Circle:
    inner: Shape


class Node[T: Node, K: (int, str) = str, C: (Decimal, int) = Decimal]:
    def link[**P, *Ts](self, other: Node[T], *rest: P.args, **named: P.kwargs) -> tuple[*Ts]: ...


class Box(typing.Generic[Old]):
    pass


def generic[T: Decimal, U = int](a: Json, b: Money, c: Tree[int], d: Even, e: T) -> Simple[int]:
    return a


@check
def type_statements():
    assert generic(1, 2, 3, 4, 5) == 1
    assert Node().link(None) is None
    assert Shape.__value__ == Circle | None
    assert Simple.__value__ == list[Simple.__type_params__[0]]
    assert get_type_hints(generic)["a"] is Json


@check
def lazy_aliases():
    assert Json.__value__ == dict[str, Json] | list[Json] | int
    assert raises_name_error(lambda: Money.__value__)
    first, others, parameters = Tree.__type_params__
    assert Tree.__value__ == tuple[first, list[Tree[first]]]
    assert (first.__bound__, first.__default__, parameters.__default__) == (int, bool, [str])
    assert others.has_default()
    assert (Even.__value__, Odd.__value__) == (list[Odd], list[Even] | int)
    assert Json.__module__ == "__main__"


@check
def lazy_parameters():
    node, key, checked = Node.__type_params__
    assert (node.__bound__, key.__constraints__, key.__default__) == (Node, (int, str), str)
    assert node.__infer_variance__
    assert raises_name_error(lambda: checked.__constraints__)
    assert Node.__parameters__ == (node, key, checked)
    assert get_type_hints(generic)["e"] is generic.__type_params__[0]
    assert generic.__type_params__[1].__default__ is int
    assert (Old.__default__, Old.__bound__, Old.__covariant__) == (Plain, Plain, True)
    assert Box.__parameters__ == (Old,)


class Order(pydantic.BaseModel):
    lines: list[Line]
    count: Annotated[int, LOCK] = 0


@pydantic.dataclasses.dataclass
class Basket:
    line: Line


class Line(pydantic.BaseModel):
    model_config = pydantic.ConfigDict(defer_build=True)
    count: int


class Unfinished(pydantic.BaseModel):
    price: Decimal


@check
def models():
    assert Order(lines=[{"count": "2"}]).lines == [Line(count=2)]
    assert Basket({"count": "3"}).line.count == 3


@check
def incomplete_model():
    assert [*Unfinished.model_fields] == ["price"]


class Event(msgspec.Struct, frozen=True, tag=True, rename="camel"):
    event_id: int
    tags: list[str] = []
    parent: Event | None = None

    def __post_init__(self):
        if self.event_id < 0:
            raise ValueError("negative")


class Click(Event, kw_only=True):
    place: Annotated[int, msgspec.Meta(ge=0)]
    limit: typing.ClassVar[int] = 3


class Pair[T](msgspec.Struct, array_like=True, order=True):
    first: T
    second: dict = msgspec.field(default_factory=lambda: {"a": 1})


CLICK = msgspec.json.decode(b'{"type":"Click","eventId":1,"place":2}', type=Click)


@check
def structs():
    assert Click(1, place=2) == CLICK
    text = msgspec.json.encode(Event(1, parent=Event(2)))
    assert text.startswith(b'{"type":"Event","eventId":1,"tags":[],"parent":{"type":"Event"')
    assert msgspec.json.decode(text, type=Event).parent == Event(2)
    assert Event(1).tags is not Event(1).tags
    assert msgspec.convert([1], Pair[int]) == Pair(1, {"a": 1})
    for attempt in (lambda: Click(-1, place=0), lambda: Click(1, [], None, 2), lambda: Event(-1)):
        try:
            attempt()
        except ValueError, TypeError:
            continue
        raise AssertionError("the Struct has lost a check")


URLS = [urllib.parse.SplitResult(*"abcde"), urllib.parse.ParseResultBytes(*[b"a"] * 6)]


@check
def urls():
    assert [each.scheme for each in URLS] == ["a", b"a"]


if __name__ == "__main__":
    version.use(cluster_version := int(sys.argv[1]))
    names = [each for each in CHECKS if cluster_version >= 8 or not each.startswith(LAZY)]
    blobs = {each: blob.to_bytes(blob.encode(CHECKS[each])) for each in names}
    sys.stdout.buffer.write(blob.to_bytes(blob.encode(blobs)))
