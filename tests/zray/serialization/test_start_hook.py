"""Tests which of the attributes that __zray_start__ sets are saved."""

import asyncio
import http.client
import threading

import pytest

from tests.knobs import shrunk
from zray.errors import SerializationError
from zray.serialization import start_hook
from zray.serialization.instance_state import StateCodec
from zray.serialization.start_hook import UNSET, _wraps, run_start_hook


class Box:
    def __init__(self, content=None):
        self.content = content


class Wrapper(Box):
    pass


class Proxy(Box):
    def __getattr__(self, name):
        return getattr(self.content, name)


def started(earlier, assign, *, is_stored=False, **members):
    """Return an instance whose hook has set `x`, and a function that returns the saved `x`."""
    start_hook._warn.cache_clear()
    members["__zray_start__"] = lambda self: setattr(self, "x", assign(self))
    value = type("Service", (), members)()
    if earlier is not UNSET:
        value.x = earlier
    codec, transient = StateCodec(type(value)), run_start_hook(value)
    transient.may_refuse = not is_stored
    codec.refuse_undeclared(value, transient)

    def saved():
        return getattr(codec.decode(b"".join(codec.encode(value, transient).parts)), "x", UNSET)

    return value, saved


@pytest.mark.parametrize("members", [{}, {"__slots__": ("x",)}])
@pytest.mark.parametrize("earlier", [None, {}, {"a": 0}])
def test_a_saved_attribute_stays_saved(earlier, members, caplog):
    value, saved = started(earlier, lambda self: dict(self.x or {}), **members)
    value.x["a"] = 1
    assert saved() == {"a": 1}
    value.x["b"] = threading.Lock()
    with pytest.raises(SerializationError):
        saved()
    assert not caplog.text


@pytest.mark.parametrize("members", [{}, {"x": 0}, {"__slots__": ("x",)}])
@pytest.mark.parametrize("created", [None, 0, set(), Box([1]), asyncio.Queue()])
def test_a_created_attribute_that_could_be_saved_must_be_declared(members, created):
    with pytest.raises(SerializationError, match=r"__zray_transient__ = \['x'\]"):
        started(UNSET, lambda _self: created, **members)
    _value, saved = started(UNSET, lambda _self: created, __zray_transient__=["x"], **members)
    assert saved() == members.get("x", UNSET)


def test_an_object_that_refers_to_its_actor_is_saved():
    def assign(self):
        self.lock = threading.Lock()
        return Box([self, 1])

    assert started(None, assign)[1]().content[1] == 1


@pytest.mark.parametrize(
    "connect", [threading.Lock, lambda: http.client.HTTPConnection("unused.invalid"), Proxy]
)
@pytest.mark.parametrize("earlier", [None, UNSET])
def test_a_connection_is_left_out_without_a_warning(earlier, connect, caplog):
    value, saved = started(
        earlier, lambda _self: connect() if earlier is None else threading.Lock()
    )
    assert saved() is earlier
    value.x = connect()
    assert saved() is earlier
    assert not caplog.text


def test_the_pool_of_stored_code_is_left_out_while_it_has_connections(caplog):
    value, saved = started({}, lambda _self: {}, is_stored=True)
    assert saved() == {}
    value.x["a"] = threading.Lock()
    assert saved() == {}
    assert "Service would have x from before" in caplog.text
    value.x["a"] = 1
    assert saved() == {"a": 1}


@pytest.mark.parametrize("wrap", [Wrapper, lambda _box: [threading.Lock(), "data"]])
def test_a_value_that_would_replace_saved_data_must_be_declared(wrap):
    _value, saved = started(Box(1), lambda self: wrap(self.x))
    with pytest.raises(SerializationError, match=r"__zray_transient__ = \['x'\]"):
        saved()


def test_a_declared_wrapper_is_saved_as_its_content():
    value, saved = started(Box(1), lambda self: Wrapper(self.x), __zray_transient__=["x"])
    value.x.content.content = 2
    assert (type(saved()), saved().content) == (Box, 2)


def test_declared_data_is_left_out():
    assert started(None, lambda _self: [1], __zray_transient__=["x"])[1]() is None


def test_a_wrapper_is_recognized_up_to_a_depth_of_references():
    inner = object()
    with shrunk({"serialization.start_hook._WRAPPER_DEPTH": 2}):
        assert [_wraps(each, inner) for each in ([[inner]], [[[inner]]])] == [True, False]
