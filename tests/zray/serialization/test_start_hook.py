"""Tests which of the attributes that __zray_start__ sets are saved."""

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


def started(earlier, assign, **members):
    """Return an instance whose hook has set `x`, and a function that returns the saved `x`."""
    start_hook._warn.cache_clear()
    members["__zray_start__"] = lambda self: setattr(self, "x", assign(self))
    value = type("Service", (), members)()
    if earlier is not UNSET:
        value.x = earlier
    codec, transient = StateCodec(type(value)), run_start_hook(value)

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


@pytest.mark.parametrize(
    ("members", "later", "warns"),
    [
        ({"x": 0}, 30, True),
        ({"x": ()}, [1], True),
        ({"x": False}, True, False),
        ({"x": None}, 30, False),
        ({"x": 0, "__zray_transient__": ["x"]}, 30, False),
    ],
)
def test_the_lost_change_of_a_class_default_is_reported(members, later, warns, caplog):
    start_hook._warn_of_default.cache_clear()
    value, saved = started(UNSET, lambda self: self.x, **members)
    saved()
    assert not caplog.text
    value.x = later
    assert saved() == members["x"]
    assert ("Service.x is not saved" in caplog.text) == warns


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
    value, saved = started(earlier, lambda _self: connect())
    assert saved() is earlier
    value.x = connect()
    assert saved() is earlier
    assert not caplog.text


def test_a_pool_is_left_out_while_it_has_connections(caplog):
    value, saved = started({}, lambda _self: {})
    assert saved() == {}
    value.x["a"] = threading.Lock()
    assert saved() == {}
    assert "Service.x is saved with its value from before" in caplog.text
    value.x["a"] = 1
    assert saved() == {"a": 1}


@pytest.mark.parametrize("declared", [[], ["x"]])
def test_a_wrapper_is_saved_as_its_content_with_a_warning_unless_declared(declared, caplog):
    value, saved = started(Box(1), lambda self: Wrapper(self.x), __zray_transient__=declared)
    value.x.content.content = 2
    assert (type(saved()), saved().content) == (Box, 2)
    assert bool(caplog.text) != bool(declared)


def test_declared_data_is_left_out():
    assert started(None, lambda _self: [1], __zray_transient__=["x"])[1]() is None


def test_a_wrapper_is_recognized_up_to_a_depth_of_references():
    inner = object()
    with shrunk({"serialization.start_hook._WRAPPER_DEPTH": 2}):
        assert [_wraps(each, inner) for each in ([[inner]], [[[inner]]])] == [True, False]
