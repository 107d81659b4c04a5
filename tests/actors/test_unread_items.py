"""Tests when a generator pauses for its share of the store, on a virtual clock."""

from zray.actors.unread_items import UnreadItems


def with_items(count: int, now: float = 0.0) -> UnreadItems:
    """Return items that each fill half of the share."""
    unread = UnreadItems(800)
    for position in range(count):
        unread.stored(position, 100, now)
    return unread


def test_the_share_doubles_while_the_consumer_takes_nothing():
    assert not with_items(1).must_pause(0.0)
    assert [with_items(2).must_pause(now) for now in (1.9, 2.0)] == [True, False]
    assert [with_items(8).must_pause(now) for now in (5.9, 6.0)] == [True, False]


def test_only_progress_restores_the_share():
    unread = with_items(4)
    unread.consumed(1, 10.0, awaits_end=False)
    assert unread.must_pause(11.0)
    unread.consumed(1, 11.0, awaits_end=False)
    assert not unread.must_pause(12.0)


def test_a_consumer_that_waits_for_a_slow_generator_is_not_idle():
    unread = with_items(1)
    unread.consumed(1, 0.0, awaits_end=False)
    unread.stored(1, 200, 100.0)
    assert unread.must_pause(100.0)


def test_a_wait_for_the_end_lifts_the_pause_for_good():
    unread = with_items(4)
    unread.consumed(0, 0.0, awaits_end=True)
    assert not unread.must_pause(0.0)
    unread.consumed(1, 0.0, awaits_end=False)
    assert not unread.must_pause(0.0)
