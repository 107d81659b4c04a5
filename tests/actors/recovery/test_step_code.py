"""Tests that the complete fingerprints tell apart code of one name, and equal records."""

import cmath
import functools
import math
import operator
from dataclasses import dataclass, field
from types import FunctionType, MethodType

import pytest

from zray.actors.fingerprints import of_request
from zray.actors.recovery.step_values import code_of, inputs_of
from zray.protocol import specs, version
from zray.serialization.content_hash import ContentHasher
from zray.serialization.fingerprint_kinds import COMPLETE_FINGERPRINTS, kind_in_use


@dataclass(order=True)
class Job:
    priority: int
    item: object = field(compare=False)


@dataclass(slots=True, frozen=True)
class SlottedJob:
    priority: int
    item: object = field(compare=False)


def logged(method):
    def wrapper(self):
        return method(self)

    return wrapper


def request_of(verb):
    def send(self):
        return verb

    return send


class Provider:
    post, delete = request_of("POST"), request_of("DELETE")

    @logged
    def charge(self):
        return "charge"

    @logged
    def refund(self):
        return "refund"

    @classmethod
    def connect(cls):
        return cls.__name__


class OtherProvider(Provider):
    pass


def redefined(is_first):
    if is_first:

        def act():
            return "charge"
    else:

        def act():
            return "refund"

    return act


def in_module(name):
    namespace = {"__name__": name}
    exec("def pay(): return __name__", namespace)
    return namespace["pay"]


def in_script(result):
    namespace = {"__name__": "__main__"}
    exec(f"def _(): return {result!r}", namespace)
    return namespace["_"]


def look_alikes():
    one, other = Provider(), Provider()
    return {
        "lambdas": (lambda: "charge", lambda: "refund"),
        "variables": (lambda: one.charge(), lambda: other.charge()),
        "local functions": (redefined(True), redefined(False)),
        "script functions": (in_script("charge"), in_script("refund")),
        "modules": (in_module("stripe"), in_module("paypal")),
        "built-ins": (math.sqrt, cmath.sqrt),
        "decorated methods": (one.charge, one.refund),
        "generated methods": (one.post, one.delete),
        "class methods": (Provider.connect, OtherProvider.connect),
        "bound by hand": (MethodType(request_of("a"), one), MethodType(request_of("b"), one)),
        "method callers": (operator.methodcaller("charge"), operator.methodcaller("refund")),
        "caches": (functools.cache(redefined(True)), functools.cache(redefined(False))),
        "in a list": tuple(functools.partial(len, [redefined(each)]) for each in (True, False)),
    }


def fingerprint_of(*arguments):
    call = functools.partial(*arguments)
    return ContentHasher(None).hash([*inputs_of(call), code_of(call)])


@pytest.mark.parametrize("name", look_alikes())
def test_code_of_one_name_has_different_fingerprints(name):
    (first, second), (again, _second) = look_alikes()[name], look_alikes()[name]
    assert fingerprint_of(first) == fingerprint_of(again) != fingerprint_of(second)
    assert fingerprint_of(print, first) != fingerprint_of(print, second)


def test_the_line_of_a_lambda_does_not_count():
    function = look_alikes()["lambdas"][0]
    moved = FunctionType(function.__code__.replace(co_firstlineno=1), function.__globals__)
    assert fingerprint_of(moved) == fingerprint_of(function)


@pytest.mark.parametrize("cls", [Job, SlottedJob])
def test_only_cluster_version_8_covers_the_fields_that_equality_ignores(cls, monkeypatch):
    for cluster_version, kind, count in ((7, specs.FINGERPRINTS, 1), (8, COMPLETE_FINGERPRINTS, 2)):
        monkeypatch.setattr(version, "_cluster_version", cluster_version)
        assert kind_in_use() == kind
        assert len({of_request([cls(1, item)], kind) for item in "ab"}) == count
