"""The state of an actor: what was written is what its next life has."""

import pytest

from zray.actors.replay import checkpoint


class Refers:
    """Its state refers to the instance itself."""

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
    """Has nothing in it, and would take something."""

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


def test_what_refers_to_the_instance_refers_to_that_of_the_next_life():
    refers = next_life(Refers())
    refers.handlers["count"]()
    assert refers.count == 1
    assert refers.me == [refers]
    assert refers.later() is refers


def test_instances_with_slots_alone_come_back():
    slots = Slots()
    slots.count = 3
    assert next_life(slots).count == 3


def test_an_instance_without_a_state_is_not_given_one():
    assert vars(next_life(Takes())) == {}


def test_a_list_has_its_items_once():
    numbers = next_life(Numbers(1, 2))
    assert numbers == [1, 2]
    numbers.append_twice[0](3)
    assert numbers == [1, 2, 3]


def test_others_pickle_instances_as_before():
    one, other = Refers(), Refers()
    one.other = other
    found = next_life(one)
    assert found.other.me == [found.other]
    assert found.other is not found
    assert not checkpoint.custom_reducers.keys() & {Refers, Slots}


def test_what_cannot_be_pickled_is_named():
    slots = Slots()
    slots.count = (each for each in ())
    with pytest.raises(checkpoint.blob.SerializationError, match="generator"):
        checkpoint.encode_state(slots)
    assert not checkpoint.custom_reducers.keys() & {Refers, Slots}


def test_a_getstate_that_raises_is_a_state_that_cannot_be_pickled():
    class Refuses:
        def __getstate__(self):
            raise RuntimeError("not me")

    with pytest.raises(checkpoint.SerializationError, match="not me"):
        checkpoint.encode_state(Refuses())
