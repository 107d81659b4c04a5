"""Tests that a checkpoint restores an actor's state in its next incarnation."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.errors import ReplayError, SerializationError
from zray.serialization import contained_refs
from zray.serialization.instance_state import StateCodec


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


def encode(value, transient=None):
    return b"".join(StateCodec(type(value)).encode(value, transient).parts)


def next_life(value):
    return StateCodec(type(value)).decode(encode(value))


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


def test_the_error_names_the_unpicklable_value():
    slots = Slots()
    slots.count = (each for each in ())
    with pytest.raises(SerializationError, match="generator"):
        encode(slots)


def test_a_getstate_that_raises_causes_a_serialization_error():
    class Refuses:
        def __getstate__(self):
            raise RuntimeError("not me")

    with pytest.raises(SerializationError, match="not me"):
        encode(Refuses())


class Holder:
    def __init__(self, **attributes):
        vars(self).update(attributes)


steps = st.sampled_from([1, 2, -1, -3])
slices = st.builds(slice, st.none() | st.integers(0, 5), st.none() | st.integers(0, 6), steps)


@given(st.lists(st.tuples(slices, slices, st.booleans()), min_size=1, max_size=4), st.booleans())
def test_views_share_memory_as_they_did_before(cuts, keeps_base):
    base = np.arange(36.0).reshape(6, 6)
    views = [(base.T if flips else base)[rows, columns] for rows, columns, flips in cuts]
    original = Holder(views=views + [base] * keeps_base)
    restored = next_life(original)
    for holder in (original, restored):
        for number, view in enumerate(holder.views):
            view *= number + 2
    assert [each.tolist() for each in restored.views] == [each.tolist() for each in original.views]


def test_tensors_keep_their_storage_and_gradients_but_not_a_graph():
    torch = pytest.importorskip("torch")
    flat = torch.arange(6.0)
    weight = torch.nn.Parameter(flat[:4].view(2, 2))
    (weight * 3).sum().backward()
    original = Holder(flat=flat, weight=weight, array=flat.numpy(), loss=weight.sum() * 2)
    restored = next_life(original)
    restored.array[0] = 7
    assert restored.weight[0, 0] == restored.flat[0] == 7
    assert restored.weight.grad.tolist() == [[3, 3], [3, 3]]
    assert restored.loss.item() == 12
    with pytest.raises(ReplayError, match="without its history"):
        restored.loss.backward()


def test_the_reader_supplies_the_classes_that_it_knows_by_name():
    def make_class(rate):
        @dataclass
        class Price:
            amount: int

            def taxed(self):
                return self.amount * rate

        Price.__qualname__ = "Price"
        return Price

    old, new = make_class(1), make_class(2)
    state = encode(Holder(price=old(10)))
    assert StateCodec(type("Shop", (Holder,), {"uses": new})).decode(state).price.taxed() == 20
    assert StateCodec(Holder).decode(state).price.taxed() == 10


@pytest.mark.parametrize("state", [{"data": b"plain"}, {"data": [b"nested"]}])
def test_a_state_lists_the_refs_that_getstate_pickles(state):
    class SelfPickling:
        def __getstate__(self):
            contained_refs.record("ref")
            return state

    assert StateCodec(SelfPickling).encode(SelfPickling()).refs == ("ref",)


def test_an_array_still_views_a_bytearray_of_the_state(monkeypatch):
    monkeypatch.setattr("zray.protocol.version.in_use", lambda: 6)
    value = Takes()
    value.rows = np.frombuffer(memoryview(data := bytearray(12))[4:], "u1").reshape(2, 4).T[::-1]
    value.data, value.part = data, np.frombuffer(bytearray(1 << 20), "u1")[:2]
    assert len(encode(value)) < 1000
    value = next_life(next_life(value))
    value.rows[0, 1] = 7
    assert value.data == bytes(11) + b"\7"


def test_a_view_of_a_bytearray_opens_as_release_0_5_has_stored_it():
    value = StateCodec(Takes).decode(Path(__file__).with_name("bytearray_view.state").read_bytes())
    assert value.rows.tolist() == [[7, 11], [6, 10], [5, 9], [4, 8]]
    value.rows[0, 1] = 0
    assert value.data == bytes(range(11)) + b"\0"


@pytest.mark.slow
def test_the_hooks_of_a_tensor_are_refused_unless_the_class_may_register_them_again():
    torch = pytest.importorskip("torch")
    registers, loses = Takes(), Refers()
    for value in (registers, loses):
        value.model = torch.nn.Linear(1, 1)
        value.model.weight.register_hook(abs)
    encode(registers)
    with pytest.raises(SerializationError, match=r"register_hook\(\) in __zray_start__"):
        encode(loses)
