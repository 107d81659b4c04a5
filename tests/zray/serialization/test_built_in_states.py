"""Compares the codec's fast path for states of built-in types with its general path."""

import sys
from collections import OrderedDict
from decimal import Decimal
from types import ModuleType

import pytest

from zray.serialization.instance_state import StateCodec, build_instance

SHARED = [1]
VALUES = {
    "scalars": [None, True, 46, 1 << 70, 0.5, ".", b"."],
    "containers": {"set": {1}, "frozen": frozenset("a"), (1, 2): bytearray(b"x")},
    "aliases": [SHARED, SHARED],
    "many frames": [*map(str, range(50_000))],
    "beyond a frame": [bytes(200_000), bytearray(100_000), "." * 100_000],
    "other types": [[0] * 100_000, Decimal("1.5"), OrderedDict(a=1), 1j],
}


class Holder:
    def __init__(self, value):
        self.value = value


class Slotted:
    __slots__ = ("value",)
    __init__ = Holder.__init__


class Custom(Holder):
    def __getstate__(self):
        return self.value

    def __setstate__(self, state):
        self.value = state


def encode(codec, value):
    return b"".join(codec.encode(codec.cls(value)).parts)


@pytest.mark.parametrize("cls", [Holder, Slotted, Custom])
@pytest.mark.parametrize("name", VALUES)
def test_both_readers_get_the_state(cls, name):
    codec, value = StateCodec(cls), VALUES[name]
    for data in (encode(codec, value), memoryview(encode(codec, value))):
        for loaded in (codec.decode(data), build_instance(codec._load(data))):
            assert (type(loaded), loaded.value) == (cls, value)
            assert name != "aliases" or loaded.value[0] is loaded.value[1]


@pytest.mark.parametrize("name", VALUES)
def test_the_bytes_do_not_depend_on_the_state_before(name):
    codec, encodings = StateCodec(Holder), set()
    for earlier in ([], Decimal(1), VALUES[name]):
        encode(codec, earlier)
        encodings.add(encode(codec, VALUES[name]))
    assert len(encodings) == 1


@pytest.mark.parametrize("name", ["torch", "numpy", "pandas"])
def test_a_state_is_saved_while_another_thread_imports_a_library(monkeypatch, name):
    monkeypatch.setitem(sys.modules, name, ModuleType(name))
    codec = StateCodec(Holder)
    assert codec.decode(encode(codec, Decimal(1))).value == 1
