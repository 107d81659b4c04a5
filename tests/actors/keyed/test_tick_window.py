"""Due timers enter at the rate at which they finish, and waiting ticks hold up no other timer."""

import itertools

import pytest

from zray.actors.keyed import tick_window
from zray.actors.keyed.tick_window import TickWindow


class Shard:
    """An endless supply of due timers, and their unanswered ticks in order."""

    def __init__(self):
        self.unanswered, self._numbers = {}, itertools.count()
        self.window = TickWindow(self.unanswered)

    def poll(self):
        room = self.window.room(is_poll=True)
        for number in itertools.islice(self._numbers, room):
            self.window.on_due(b"%d" % number)
            self.window.on_turn(b"%d" % number)
            self.window.on_tick(number)
            self.unanswered[number] = None
        return room


@pytest.mark.reaches("actors.keyed.tick_window._TICKS_MAX", 8)
def test_ticks_that_finish_in_order_let_as_many_enter():
    shard = Shard()
    assert shard.poll() == 8
    for finished in [3, 0, 1, 8, 0, 0, 2] * 20:
        for number in [*shard.unanswered][:finished]:
            del shard.unanswered[number]
        assert shard.poll() == finished
        assert shard.window.ticks >= shard.unanswered.keys()
    assert len(shard.window.ticks) <= 3 * 8


@pytest.mark.reaches("actors.keyed.tick_window._TICKS_MAX", 8)
def test_ticks_that_a_later_one_has_overtaken_do_not_count():
    shard = Shard()
    shard.poll()
    del shard.unanswered[5]
    assert shard.poll() == 6
    assert shard.poll() == 0


@pytest.mark.reaches("actors.keyed.tick_window._TICKS_MAX", 8)
def test_ticks_that_never_finish_delay_the_others_by_a_bounded_time():
    shard = Shard()
    entered = [shard.poll() for _ in range(2 * tick_window._STALLED_POLLS + 1)]
    assert [*filter(None, entered)] == [8, 8, 8]


@pytest.mark.reaches("actors.keyed.tick_window._TICKS_MAX", 8)
def test_timers_that_still_take_their_turns_are_no_stall():
    window = TickWindow({*range(8)})
    for number in range(8):
        window.on_due(b"%d" % number)
    for number in range(8):
        assert not any(window.room(is_poll=True) for _ in range(tick_window._STALLED_POLLS - 1))
        window.on_turn(b"%d" % number)
        window.on_tick(number)
