"""Tests that arguments reach a worker intact, inline, in a slab or as an object."""

import pickle
import threading

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.memory_runtime import MemoryRuntime
from zray.client.arguments import encode_arguments, plain_arguments, reference_arguments
from zray.errors import SerializationError
from zray.protocol.arguments import SOLE_ENTRY, ArgumentRecord, sole_argument
from zray.protocol.limits import INLINE_BYTES_MAX, SLAB_PART_BYTES_MAX, SLAB_PART_BYTES_MIN
from zray.refs import ObjectRef


def locked(array):
    array.flags.writeable = False
    return array


GRID = np.arange(12.0).reshape(3, 4)
CALLS = [
    ((), {}),
    ((1, "a"), {"b": None}),
    ((np.arange(3), 5), {}),
    ((5, np.arange(3.0)), {"obs": np.zeros((2, 3)), "done": True}),
    ((), {"large": np.arange(9000)}),
    ((np.arange(90_000), np.arange(7)), {}),
    ((np.arange(3), [1]), {}),
    ((np.arange(20)[::2], np.array(["2020"], "M8[D]"), np.zeros((0, 4)), np.array(5.0)), {}),
    ((np.array([None, 1]), np.arange(3)), {}),
    ((locked(np.arange(4)), np.arange(4)), {}),
    ((locked(np.arange(9000)), np.arange(9000)), {}),
    ((GRID.astype(">f8"), np.asfortranarray(GRID), GRID[::-1]), {}),
    ((), {"rows": np.zeros(5, [("x", "f8")])}),
]


@pytest.fixture
def runtime():
    return MemoryRuntime()


def placed(runtime, args, kwargs, *, is_task=True):
    return encode_arguments(runtime, args, kwargs).place(runtime, runtime.slab, is_task=is_task)


def through(runtime, args, kwargs, *, writable=False):
    return runtime.values.load_arguments(placed(runtime, args, kwargs).pack(), writable)


@pytest.mark.parametrize("writable", [False, True])
@pytest.mark.parametrize(("args", "kwargs"), CALLS)
def test_arguments_arrive_as_they_were_given(runtime, args, kwargs, writable):
    positional, named = through(runtime, args, kwargs, writable=writable)
    assert list(named) == list(kwargs)
    for sent, found in zip((*args, *kwargs.values()), (*positional, *named.values()), strict=True):
        assert type(found) is type(sent)
        np.testing.assert_array_equal(found, sent, strict=True)
        if isinstance(sent, np.ndarray):
            assert found.flags.writeable == (writable or sent.flags.writeable)


@pytest.mark.parametrize("count", [3, 90_000], ids=["in-band", "out-of-band"])
def test_an_array_that_several_arguments_share_arrives_as_one_object(runtime, count):
    array = np.arange(count)
    (first, second), named = through(runtime, (array, array), {"third": array})
    assert first is second is named["third"]
    (first, (second,)), _named = through(runtime, (array, [array]), {})
    assert first is second


@pytest.mark.parametrize("count", [10, 3000, 90_000], ids=["message", "slab", "object"])
@pytest.mark.parametrize("is_deferred", [False, True])
def test_arguments_are_a_snapshot(runtime, count, is_deferred):
    array = np.ones(count)
    if is_deferred:
        deferred = encode_arguments(runtime, (array,), {}).snapshot()
        array += 1
    record = placed(runtime, (deferred if is_deferred else array,), {})
    array += 1
    assert runtime.values.load_arguments(record.pack())[0][0].sum() == count


def test_a_deferred_call_copies_the_buffers_of_nested_arrays(runtime):
    array = np.ones(90_000)
    deferred = encode_arguments(runtime, ([array],), {}).snapshot()
    array += 1
    ((received,),), _named = through(runtime, (deferred,), {})
    assert received.sum() == 90_000


@pytest.mark.parametrize(
    ("nbytes", "of_task", "of_actor_call"),
    [
        (SLAB_PART_BYTES_MIN - 100, "message", "message"),
        (SLAB_PART_BYTES_MIN, "slab", "message"),
        (INLINE_BYTES_MAX, "slab", "slab"),
        (SLAB_PART_BYTES_MAX, "object", "object"),
    ],
)
def test_the_size_decides_where_arguments_are_placed(runtime, nbytes, of_task, of_actor_call):
    for is_task, wanted in ((True, of_task), (False, of_actor_call)):
        values = placed(runtime, (bytes(nbytes),), {}, is_task=is_task).values
        place = "message" if isinstance(values, bytes) else "slab" if values.nbytes else "object"
        assert place == wanted


def test_top_level_references_are_dependencies_and_nested_ones_are_named(runtime):
    top, inner = runtime.ref(), runtime.ref()
    kwargs = {"again": top}
    arguments = encode_arguments(runtime, (top, [inner]), kwargs)
    record = arguments.place(runtime, is_task=True)
    assert arguments.ref_args == {top.key: [0, "again"]}
    assert record.nested == {inner.id: None}
    assert {ref.key for ref in arguments.keepalive} == {top.key, inner.key}
    assert kwargs["again"] is top


@pytest.mark.parametrize(
    ("args", "kwargs", "path"),
    [
        ((1, {"lock": threading.Lock()}), {}, "args[1]['lock']"),
        ((1,), {"config": [threading.Lock()]}, "kwargs['config'][0]"),
    ],
)
def test_an_unpicklable_argument_is_named_by_its_path(runtime, args, kwargs, path):
    with pytest.raises(SerializationError) as caught:
        encode_arguments(runtime, args, kwargs)
    assert str(caught.value).startswith("an argument cannot be pickled (TypeError: ")
    assert f"at fault: {path}. " in str(caught.value)


plain = st.one_of(
    *(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), st.binary()),
    st.sampled_from([SLAB_PART_BYTES_MIN, INLINE_BYTES_MAX]).flatmap(
        lambda limit: st.integers(limit - 40, limit).map(bytes)
    ),
)


@given(st.lists(plain, max_size=5), st.dictionaries(st.text(), plain, max_size=3), st.booleans())
def test_the_fast_path_gives_the_bytes_of_the_general_path(args, kwargs, is_task):
    args = (*args, *args[:1])
    fast = plain_arguments(args, kwargs, SLAB_PART_BYTES_MIN if is_task else INLINE_BYTES_MAX)
    general = placed(MemoryRuntime(), args, kwargs, is_task=is_task)
    assert fast == (general.pack() if isinstance(general.values, bytes) else None)


@given(st.lists(plain | st.tuples(st.integers(1, 3)), max_size=4))
def test_the_fast_path_for_references_gives_the_record_of_the_general_path(values):
    runtime = MemoryRuntime()
    keys = [each for each in values if type(each) is tuple]
    args = tuple(ObjectRef(runtime, *each) if type(each) is tuple else each for each in values)
    general = encode_arguments(runtime, args, {})
    record = general.place(runtime)
    applies = 0 < len(keys) == len(set(keys)) and isinstance(record.values, bytes)
    assert reference_arguments(runtime, args) == ((record, general.ref_args) if applies else None)
    assert reference_arguments(MemoryRuntime(), args) is None


@given(
    st.recursive(plain, lambda inner: st.lists(inner) | st.tuples(inner), max_leaves=4),
    st.booleans(),
)
def test_a_sole_argument_arrives_as_its_entry_does(value, writable):
    load, pickled = MemoryRuntime().values.load_arguments, pickle.dumps(value, 5)
    general = ArgumentRecord(SOLE_ENTRY, {0: (bytes(16), pickled)}, {}).pack()
    assert repr(load(sole_argument(pickled), writable)) == repr(load(general, writable))


@pytest.mark.parametrize("value", [[1], np.float64(1), type("Text", (str,), {})(), bytearray()])
def test_the_fast_path_declines_other_types(value):
    assert plain_arguments((value,), {}, 1000) is plain_arguments((), {"key": value}, 1000) is None
