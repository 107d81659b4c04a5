"""What thousands of calls take in the same place is written once, and read as if it were not."""

from __future__ import annotations

import pickle

import pytest

from zray.protocol import outcome
from zray.protocol.limits import COPIED_BYTES_MAX, COPIED_VALUE_BYTES_MIN, INLINE_BYTES_MAX
from zray.session.shared_argument import SharedArguments, Taken

ID = b"i" * 16
PLACE = outcome.stored(4096, 800_000)


def packed(*args: object) -> bytes:
    return pickle.dumps(args, 5)


SMALL = packed("small")


def slots_of(filled):
    slots = {}
    for place, (identity, _found) in filled.items():
        slots.setdefault(ord(identity[:1]), []).append(place)
    return slots


@pytest.mark.parametrize(
    "filled",
    [
        {0: (ID, PLACE)},
        {7: (ID, PLACE)},
        {1: (ID, PLACE), 0: (b"j" * 16, outcome.stored(0, 4096))},
        {0: (ID, PLACE), 3: (ID, PLACE), 1: (b"j" * 16, SMALL)},
        {1: (ID, SMALL)},
        {"name": (ID, PLACE)},
        {0: (ID, outcome.ELSEWHERE_OUTCOME), "name": (b"j" * 16, SMALL)},
        {0: (ID, SMALL), 2: (b"j" * 16, SMALL)},
    ],
)
def test_arguments_are_the_same_bytes_as_without_it(
    filled: dict[int | str, tuple[bytes, bytes]],
) -> None:
    shared = SharedArguments(slots_of(filled), filled)
    results = {ord(identity[:1]): found for identity, found in filled.values()}
    for others in (packed(None), packed(None, 3), packed(None, "x" * 200), packed("x" * 9000)):
        assert shared.with_others(others, results) == outcome.arguments(others, filled)


def test_places_are_known_where_all_are_positions() -> None:
    filled = {0: (ID, PLACE), 3: (ID, PLACE), 1: (b"j" * 16, SMALL)}
    assert SharedArguments({5: [0, 3], 6: [1]}, filled).places == [(0, 5), (3, 5), (1, 6)]
    filled = {0: (ID, PLACE), "name": (ID, PLACE)}
    assert SharedArguments({5: [0, "name"]}, filled).places == []


def test_inputs_are_named_where_one_is_on_another_node() -> None:
    filled = {0: (ID, PLACE), 1: (b"j" * 16, SMALL)}
    assert SharedArguments(slots_of(filled), filled).inputs == ()
    filled[2] = filled[3] = (b"k" * 16, outcome.ELSEWHERE_OUTCOME)
    assert SharedArguments(slots_of(filled), filled).inputs == [ID, b"k" * 16]


def test_where_one_has_moved_there_is_nothing() -> None:
    filled: dict[int | str, tuple[bytes, bytes]] = {0: (ID, PLACE), 1: (ID, SMALL)}
    shared, results = SharedArguments({5: [0], 6: [1]}, filled), {5: PLACE, 6: SMALL}
    assert shared.with_others(packed(None, None), results) is not None
    assert shared.with_others(packed(None, None), {5: PLACE}) is None
    assert shared.with_others(packed(None, None), {**results, 5: outcome.ELSEWHERE_OUTCOME}) is None


def test_objects_are_shared_when_the_same_come_again_whatever_came_between() -> None:
    taken, filled = Taken(), {0: (ID, PLACE)}
    calls = [{5: [0]}, {6: [0]}, {5: [0]}, {6: [0], 7: [1]}, {6: [0], 8: [1]}, {6: [0], 8: [1]}]
    assert [taken.came_again(slots, filled) for slots in calls] == [0, 0, 1, 0, 0, 1]


def test_copies_of_a_value_of_middle_size_go_on_being_counted() -> None:
    taken, filled = Taken(), {0: (ID, packed(bytes(COPIED_VALUE_BYTES_MIN)))}
    assert not any(taken.came_again({5: [0]}, filled) for _ in range(3))


def test_a_value_is_worth_shared_memory_when_it_has_gone_to_the_same_readers_often() -> None:
    taken, nbytes = Taken(), COPIED_BYTES_MAX // 4
    actors = [bytes([number]) for number in range(100)]
    assert not any(taken.copied(5, nbytes, actor) for actor in actors), "each gets it once"
    assert [taken.copied(5, nbytes, actor) for actor in actors[:8]] == [0, 0, 0, 1] * 2
    assert [taken.copied(6, nbytes, b"") for _ in range(5)] == [0, 0, 0, 0, 1]


def test_what_is_known_of_calls_does_not_pile_up() -> None:
    taken, filled = Taken(), {0: (ID, PLACE)}
    for key in range(2000):
        taken.copied(key, 5000, b"")
        taken.came_again({key: [0]}, filled)
        taken.shared[key] = SharedArguments({key: [0]}, filled)
    assert max(map(len, vars(taken).values())) <= 256


def test_what_is_long_beside_small_values_does_not_travel_in_the_message() -> None:
    shared, results = SharedArguments({5: [0]}, {0: (ID, SMALL)}), {5: SMALL}
    assert shared.with_others(packed(None, "x" * 1000), results) is not None
    assert shared.with_others(packed(None, "x" * INLINE_BYTES_MAX), results) is None


def test_a_reader_finds_in_each_call_what_is_there_whatever_came_before() -> None:
    ending = outcome.Endings()
    for place in (0, 0, 1, 0):
        for found in (PLACE, PLACE, outcome.stored(1, 2), b"\x01" + bytes(2000)):
            filled = {place: (ID, found)}
            for others in (packed(None), packed(None, 3), packed("x" * 300), packed("x" * 70_000)):
                data = outcome.arguments(others, filled)
                assert ending.parts(data) == outcome.arguments_parts(data)
