"""Tests that a checkpoint restores an actor's state in its next incarnation."""

import pytest

from zray.actors.replay import checkpoint


class Refers:
    """A class whose state refers to the instance itself."""

    def __init__(self):
        self.count = 0
        self.handlers = {"count": self.add}
        self.me = [self]
        self.later = lambda: self

    def add(self):
        self.count += 1


class Slots:
    __slots__ = ("count",)


class Takes:
    """A class with __setstate__ but no state."""

    def __setstate__(self, state):
        self.__dict__.update(state)


class Numbers(list):
    def __init__(self, *numbers):
        super().__init__(numbers)
        self.append_twice = [self.append, self.append]


def next_life(value):
    return checkpoint.restore_instance(
        type(value), bytes(checkpoint.blob.to_bytes(checkpoint.encode_state(value)))
    )


def test_self_references_point_to_the_restored_instance():
    refers = next_life(Refers())
    refers.handlers["count"]()
    assert refers.count == 1
    assert refers.me == [refers]
    assert refers.later() is refers


def test_an_instance_with_only_slots_is_restored():
    slots = Slots()
    slots.count = 3
    assert next_life(slots).count == 3


def test_setstate_is_not_called_for_an_instance_without_state():
    assert vars(next_life(Takes())) == {}


def test_the_items_of_a_list_subclass_are_restored_once():
    numbers = next_life(Numbers(1, 2))
    assert numbers == [1, 2]
    numbers.append_twice[0](3)
    assert numbers == [1, 2, 3]


def test_other_instances_of_the_class_are_pickled_normally():
    one, other = Refers(), Refers()
    one.other = other
    found = next_life(one)
    assert found.other.me == [found.other]
    assert found.other is not found
    assert not checkpoint.custom_reducers.keys() & {Refers, Slots}


def test_the_error_names_the_unpicklable_value():
    slots = Slots()
    slots.count = (each for each in ())
    with pytest.raises(checkpoint.blob.SerializationError, match="generator"):
        checkpoint.encode_state(slots)
    assert not checkpoint.custom_reducers.keys() & {Refers, Slots}


def test_a_getstate_that_raises_causes_a_serialization_error():
    class Refuses:
        def __getstate__(self):
            raise RuntimeError("not me")

    with pytest.raises(checkpoint.SerializationError, match="not me"):
        checkpoint.encode_state(Refuses())
