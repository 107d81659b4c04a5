"""The search for the code that a pickle names, compared with the lookups of a real load."""

import collections
import datetime
import decimal
import io
import pathlib
import pickle
import sys
import types

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from zray.serialization.named_code import named_in

pytestmark = pytest.mark.introspection


class Order:
    class Line:
        pass


class Größe:
    pass


class AClassWhoseNameIsLongEnoughForAPrintableLength:
    pass


CODE = [Order, Order.Line, Größe, AClassWhoseNameIsLongEnoughForAPrintableLength]
LEAVES = st.one_of(
    st.sampled_from([*CODE, collections.deque, decimal.Decimal(1), datetime.date(2000, 1, 1)]),
    st.sampled_from([pathlib.Path("a"), __name__, *(each.__qualname__ for each in CODE)]),
    st.integers(0, 300).map(lambda count: [*map(str, range(count))]),  # These fill the memo.
    st.integers(0x80, 0x96),
    st.text(max_size=5),
    st.binary(max_size=5),
)


@given(st.lists(LEAVES, max_size=8))
@example(["é", Order])
@example([140, Order])  # The number equals the opcode of a string.
@example([140, 195, Order])
@example([[*map(str, range(138))], Order, CODE[-1]])  # So does the module's index in the memo.
def test_the_result_has_all_that_a_load_looks_up(value):
    class Recorder(pickle.Unpickler):
        def find_class(self, module, name):
            looked_up.append(found := super().find_class(module, name))
            return found

    data, looked_up = pickle.dumps(value, 5), []
    Recorder(io.BytesIO(data)).load()
    assert {*map(id, looked_up)} <= {*map(id, named_in(data))}


def test_data_that_resembles_a_name_is_no_code():
    assert named_in(pickle.dumps(["time", "sleep", Order], 5)) == [Order]


def test_a_module_that_is_not_imported_is_refused(monkeypatch):
    module = types.ModuleType("not_imported")
    module.Row = type("Row", (), {"__module__": module.__name__})
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, module.__name__, module)
        data = pickle.dumps([Order, module.Row], 5)
    with pytest.raises(LookupError):
        named_in(data)


def test_a_pickle_of_several_frames_is_refused():
    with pytest.raises(LookupError):
        named_in(pickle.dumps([*range(30_000), Order], 5))
