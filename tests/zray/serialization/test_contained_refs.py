"""Tests the per-thread collectors that record refs during pickling."""

import threading
import weakref

import pytest

from zray.serialization import contained_refs


def test_a_ref_pickled_outside_zray_is_not_collected() -> None:
    assert not contained_refs.record("ref")


def test_an_abandoned_collector_does_not_hide_the_outer_one() -> None:
    def abandon() -> None:
        contained_refs.start()

    outer = contained_refs.start()
    abandon()
    assert contained_refs.record(1)
    assert contained_refs.stop(outer) == [1]


def test_an_inner_collector_hides_the_outer_one_until_it_stops() -> None:
    outer = contained_refs.start()
    contained_refs.record(1)
    inner = contained_refs.start()
    contained_refs.record(2)
    assert contained_refs.stop(inner) == [2]
    contained_refs.record(3)
    assert contained_refs.stop(outer) == [1, 3]
    assert not contained_refs.open_collectors


def test_a_collector_ends_with_its_function_even_without_stop() -> None:
    def interrupted() -> None:
        contained_refs.start()
        contained_refs.record(1)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted()
    assert not contained_refs.record(2)
    contained_refs.stop(contained_refs.start())
    assert not contained_refs.open_collectors


def test_a_collector_is_thread_local() -> None:
    recorded: list[bool] = []
    collected = contained_refs.start()
    thread = threading.Thread(target=lambda: recorded.append(contained_refs.record(1)))
    thread.start()
    thread.join()
    assert contained_refs.stop(collected) == []
    assert recorded == [False]


def test_a_collector_does_not_keep_the_locals_of_its_function_alive() -> None:
    class Value:
        pass

    def encode() -> weakref.ref[Value]:
        value = Value()
        found = contained_refs.start()
        contained_refs.stop(found)
        return weakref.ref(value)

    assert encode()() is None
