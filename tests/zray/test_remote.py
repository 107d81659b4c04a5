"""Tests decorating, configuring and pickling remote functions and classes, without a node."""

import copy
import inspect
import pickle
from math import inf

import cloudpickle
import pytest

import zray
from zray import errors
from zray.actor import ActorClass
from zray.remote_function import RemoteFunction, positional
from zray.util.placement_group import PlacementGroup
from zray.util.scheduling_strategies import (
    NodeAffinitySchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)


@pytest.fixture(autouse=True)
def no_node():
    yield
    assert not zray.is_initialized()


def test_a_remote_function_looks_like_its_function():
    @zray.remote
    def work(x):
        """Do it."""
        return x

    assert isinstance(work, RemoteFunction)
    assert work.__name__ == "work"
    assert work.__doc__ == "Do it."
    assert work.__module__ == __name__
    assert inspect.unwrap(work)(3) == 3


def test_options_return_a_new_function_and_leave_the_original_unchanged():
    @zray.remote(num_cpus=2)
    def work():
        return 1

    other = work.options(num_cpus=1, name="other")
    assert work._options.num_cpus == 2
    assert other._options.num_cpus == 1
    assert "other" in repr(other)
    assert other._code is work._code, "the function is serialized once"


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda: 0, (0, 0)),
        (lambda x, y=1: 0, (1, 2)),
        (lambda *x: 0, (0, inf)),
        (lambda x, /, *y, z=1: 0, (1, inf)),
        (lambda x, *, z=1: 0, (1, 1)),
    ],
)
def test_the_number_of_positional_arguments_is_known(function, expected):
    assert positional(function) == expected


def test_a_keyword_without_default_sends_every_call_to_the_slow_check():
    least, most = positional(lambda x, *, z: 0)
    assert least > most


def test_a_builtin_that_hides_its_signature_takes_anything():
    assert positional(dict.fromkeys)[0] >= 0
    assert zray.remote(max) is not None


def test_equal_options_return_the_same_function():
    """A call in a loop registers the function once. Mutable options are compared every time."""

    @zray.remote
    def work():
        pass

    assert work.options(num_cpus=2) is work.options(num_cpus=2)
    assert work.options(resources={"a": 1}) is work.options(resources={"a": 1})
    node, other = (
        [NodeAffinitySchedulingStrategy(name * 8, soft=False) for _ in range(2)]
        for name in ("aa", "bb")
    )
    first, second = (work.options(scheduling_strategy=each) for each in node)
    assert first is second
    assert first is not work.options(scheduling_strategy=other[0])
    first, second, third = (
        work.options(scheduling_strategy=PlacementGroupSchedulingStrategy(PlacementGroup(name)))
        for name in (b"a" * 16, b"a" * 16, b"b" * 16)
    )
    assert first is second
    assert first is not third
    assert work.options(num_cpus=1)._options.num_cpus == 1
    with pytest.raises(zray.exceptions.OptionError):
        work.options(num_cpus=True)  # True equals 1, but is not a valid CPU count.
    errors = [ValueError]
    first = work.options(retry_exceptions=errors)
    errors.append(KeyError)
    assert work.options(retry_exceptions=errors) is not first


def test_decorating_takes_one_function_or_options_only():
    with pytest.raises(TypeError):
        zray.remote(len, max)
    with pytest.raises(TypeError):
        zray.remote(3)
    with pytest.raises(errors.OptionError, match="keyword"):
        zray.method(3)
    with pytest.raises(errors.OptionError, match="nam_cpus"):
        zray.remote(nam_cpus=1)(len)


def test_a_class_without_the_base_is_wrapped_and_one_with_it_stays_a_type():
    @zray.remote
    class Plain:
        pass

    @zray.remote(num_cpus=1)
    class Derived(zray.Actor):
        @zray.method
        def value(self):
            return 4

    assert isinstance(Plain, ActorClass)
    assert isinstance(Derived, type)
    assert Derived().value() == 4
    assert Derived.options(num_cpus=2)._options.num_cpus == 2

    class Further(Derived):
        pass

    assert Further.options()._options.num_cpus is None, "options are not inherited"
    assert Derived.options()._options.num_cpus == 1


class Base:
    KIND = "base"

    @classmethod
    def made(cls, size):
        return cls(size)


class Layered(Base):
    """Has layers."""

    LAYERS = 3

    def __init__(self, size):
        self.size = size

    @staticmethod
    def parse(text):
        return int(text)

    @property
    def double(self):
        return self.size * 2

    def __deepcopy__(self, memo):
        raise AssertionError("this must be called only on an instance")


def test_a_wrapped_class_exposes_the_attributes_of_the_class():
    model = zray.remote(Layered)
    assert (model.LAYERS, model.KIND, model.parse("4")) == (3, "base", 4)
    assert model.made(5).double == 10
    assert isinstance(model.double, property)
    assert isinstance(model.made(5), model)
    assert issubclass(Layered, model)
    assert not isinstance(5, model)
    assert {"LAYERS", "parse", "remote"} <= set(dir(model))
    assert list(inspect.signature(model).parameters) == ["size"]
    assert isinstance(copy.deepcopy(model), ActorClass)
    with pytest.raises(AttributeError, match="'Layered' has no attribute 'depth'"):
        model.depth


def test_setting_an_attribute_on_a_wrapped_class_sets_it_on_the_class():
    model = zray.remote(type("Counted", (Layered,), {"count": 0}))
    model.count += 1
    assert model.__wrapped__.count == 1
    del model.count
    assert not hasattr(model.__wrapped__, "count")


def test_methods_of_a_wrapped_class_are_pickled_by_value():
    # Pickled by reference they would belong to another class, and super() in them would fail.
    model = zray.remote(Layered)
    assert model.parse is not Layered.parse
    assert pickle.loads(cloudpickle.dumps(model.parse))("4") == 4


def test_subclassing_a_wrapped_class_suggests_zray_actor():
    @zray.remote
    class Plain:
        pass

    with pytest.raises(TypeError, match=r"zray\.Actor"):

        class Sub(Plain):
            pass


def test_remote_functions_and_classes_can_be_pickled():
    @zray.remote(num_cpus=3)
    def work(x):
        return x + 1

    @zray.remote
    class Derived(zray.Actor):
        def value(self):
            return 4

    again = pickle.loads(cloudpickle.dumps(work))
    assert again.__wrapped__(1) == 2
    assert again._options == work._options
    derived = pickle.loads(cloudpickle.dumps(Derived))
    assert derived().value() == 4


def test_missing_ray_names_raise_with_a_reason():
    with pytest.raises(AttributeError, match="core only"):
        zray.tune
    with pytest.raises(AttributeError, match="no_such_name"):
        zray.no_such_name
    assert "remote" in dir(zray)
