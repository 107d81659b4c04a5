"""Collectors: per thread, nesting, and an error where nobody collects.

What    start, stop and note.
Never   starts a process.
"""

from __future__ import annotations

import threading
import weakref

import pytest

from zray.errors import SerializationError
from zray.serialization import contained_refs


def test_a_ref_pickled_outside_of_zray_is_an_error_that_says_what_to_do() -> None:
    with pytest.raises(SerializationError, match=r"'ref' was pickled outside .* zray\.put"):
        contained_refs.record("ref")


def test_an_inner_collector_hides_the_outer_one_until_it_stops() -> None:
    outer = contained_refs.start()
    contained_refs.record(1)
    inner = contained_refs.start()
    contained_refs.record(2)
    assert contained_refs.stop(inner) == [2]
    contained_refs.record(3)
    assert contained_refs.stop(outer) == [1, 3]
    assert not contained_refs.open_collectors


def test_a_collector_ends_with_its_function_though_nobody_stopped_it() -> None:
    def interrupted() -> None:
        contained_refs.start()
        contained_refs.record(1)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    with pytest.raises(SerializationError):
        contained_refs.record(2)
    contained_refs.stop(contained_refs.start())
    assert not contained_refs.open_collectors


def test_a_collector_is_of_one_thread() -> None:
    refused: list[Exception] = []

    def note_elsewhere() -> None:
        try:
            contained_refs.record(1)
        except SerializationError as error:
            refused.append(error)

    collected = contained_refs.start()
    thread = threading.Thread(target=note_elsewhere)
    thread.start()
    thread.join()
    assert contained_refs.stop(collected) == []
    assert len(refused) == 1


def test_what_a_function_has_at_hand_goes_when_it_ends() -> None:
    class Value:
        pass

    def encode() -> weakref.ref[Value]:
        value = Value()
        found = contained_refs.start()
        contained_refs.stop(found)
        return weakref.ref(value)

    assert encode()() is None
