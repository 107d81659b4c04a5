"""The name before a task's arguments: it is read back, and hides nothing behind it.

What    Bytes in, names and ids out; also of bytes that a peer has made up.
Never   runs a task.
"""

import pickle

from hypothesis import given
from hypothesis import strategies as st

from zray.protocol import outcome
from zray.protocol.packing import packb
from zray.protocol.taken_refs import taken_in_batch
from zray.protocol.task_names import calls_in, head_for, name_at, name_in

CALL = pickle.dumps((None,), 5)
INSIDE, WEIGHTS = bytes(16), b"w" * 16


@given(st.text(max_size=300))
def test_a_name_is_read_back_or_cannot_travel(name):
    head = head_for(name)
    if head is not None:
        assert name_in(head + CALL) == name
        assert outcome.without_name(head + CALL) == CALL
    assert (head is not None) == (name.isprintable() and 0 < len(name.encode()) < 256)


def test_the_objects_of_a_named_task_are_found_on_either_side_of_its_name():
    named = head_for("rollout 7") + outcome.holding([INSIDE], CALL)
    call = outcome.arguments(named, {0: (WEIGHTS, outcome.stored(0, 100_000))})
    assert name_at(calls_in(packb([CALL, call])), 1) == "rollout 7"
    assert outcome.inputs_of(call) == [(WEIGHTS, INSIDE)]
    assert taken_in_batch(packb([call]), is_map=False) == [(0, [WEIGHTS, INSIDE])]


@given(st.sampled_from([outcome.NAMED, outcome.ARGUMENTS, 0x91]), st.binary(max_size=20))
def test_bytes_that_are_no_arguments_raise_nothing(tag, rest):
    data = bytes([tag]) + rest
    assert type(name_in(data)) is str
    assert type(name_at(calls_in(data), 0)) is str
