"""Tests conflation against random sequences of messages and answers."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from zray.protocol.limits import TOPIC_CONFLATED_BYTES_MAX
from zray.topics.conflation import Conflation, Held

pytestmark = pytest.mark.slow

KEYS = st.sampled_from([b"a", b"b", b"c", b"d"])
SIZES = st.sampled_from([1, TOPIC_CONFLATED_BYTES_MAX // 2, 2 * TOPIC_CONFLATED_BYTES_MAX])


@given(st.lists(st.tuples(KEYS, st.none() | SIZES)))
def test_each_key_ends_with_its_newest_accepted_value_within_the_bounds(events) -> None:
    conflation = Conflation(keys_max=3)
    newest: dict[bytes, int] = {}
    sent: dict[bytes, int] = {}
    unanswered: set[bytes] = set()
    answers = [(key, None) for key in (b"a", b"b", b"c", b"d")] * 5
    for number, (key, nbytes) in enumerate([*events, *answers]):
        if nbytes is None:
            unanswered.discard(key)
            conflation.answered(key)
        elif conflation.has_room(key, nbytes):
            conflation.hold(Held(key, (number,), nbytes, 0.0))
            newest[key] = number
        conflation.check()
        while (message := conflation.take()) is not None:
            assert message.key not in unanswered
            unanswered.add(message.key)
            (sent[message.key],) = message.args
    assert sent == newest
