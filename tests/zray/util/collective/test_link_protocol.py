"""Tests the state machines of the links between leaders, with a link that fails at every byte."""

import random
from itertools import product

import numpy as np
import pytest

from zray.util.collective import link_protocol
from zray.util.collective.link_protocol import (
    SILENCE_S,
    Agreement,
    Command,
    Message,
    Phase,
    Swap,
    Vote,
)

MESSAGES = [
    Message(2, "sum", np.arange(5, dtype=np.uint8)),
    Message(0, "größe", np.arange(9, 12, dtype=np.uint8)),
]
STREAM_BYTES = 13 + 10 + 1
"""The longer direction: the header, the call and the data, and the acknowledgement."""
NEVER = STREAM_BYTES + 1


class Pair:
    """Two leaders, their link and the rendezvous actor. A leader that is done does nothing more.

    Args:
        passes: the bytes of each leader that arrive. The link loses the rest.
        notices: whether each leader sees a reset after the link has lost a byte.
    """

    def __init__(self, passes=(NEVER, NEVER), notices=(False, False), starts=(0.0, 0.0)):
        self.now = 0.0
        self.passes = list(passes)
        self.notices = notices
        self.starts = starts
        self.targets = [np.zeros(3, np.uint8), np.zeros(4, np.uint8)]  # The second does not fit.
        self.swaps = [Swap(MESSAGES[side], self.targets[side], starts[side]) for side in (0, 1)]
        self.in_flight = [bytearray(), bytearray()]
        self.has_failed = False
        self.commands = [[], []]

    def run(self, seed):
        rng = random.Random(seed)
        while not all(swap.is_done for swap in self.swaps):
            assert self.now < max(self.starts) + 4 * SILENCE_S, self.commands
            self.now += SILENCE_S / 50
            side = rng.randrange(2)
            if self.now >= self.starts[side] and not self.swaps[side].is_done:
                self.step(side, rng.randint(1, 12), has_reply=rng.random() < 0.5)
        for swap, sent in zip(self.swaps, reversed(MESSAGES), strict=True):
            assert swap.received[:2] == sent[:2]
            assert swap.received.data.tobytes() == sent.data.tobytes()
        assert self.swaps[0].received.data is self.targets[0]
        assert not self.targets[1].any()

    def step(self, side, count, *, has_reply):
        swap = self.swaps[side]
        commands = self.commands[side]
        if self.has_failed and self.notices[side]:
            swap.on_broken()
        if swap.is_linked:
            self.write(side, count)
            arrived = self.in_flight[1 - side]
            if count := min(count, len(arrived), len(swap.space)):
                swap.space[:count] = arrived[:count]
                del arrived[:count]
                swap.on_read(count, self.now)
        commands += swap.advance(self.now)
        if has_reply and not swap.is_done:
            if Command.CONFIRM in commands:
                swap.on_confirmed()
            elif self.is_deposited(0) and self.is_deposited(1):
                commands += swap.on_fetched(MESSAGES[1 - side])
        swap.check()
        assert swap.is_done or swap.advance_at > self.now

    def write(self, side, count):
        unsent = self.swaps[side].unsent
        if unsent:
            written = unsent[0][:count]
            unsent[0] = unsent[0][count:]
            if not unsent[0]:
                unsent.popleft()
            self.in_flight[side] += written[: self.passes[side]]
            self.has_failed |= len(written) > self.passes[side]
            self.passes[side] = max(0, self.passes[side] - len(written))
            self.swaps[side].on_written(self.now)

    def is_deposited(self, side):
        commands = self.commands[side]
        return Command.DEPOSIT in commands and Command.WITHDRAW not in commands


@pytest.mark.parametrize("joined_bytes", [0, 100])
def test_a_healthy_link_needs_no_actor(joined_bytes, monkeypatch):
    monkeypatch.setattr(link_protocol, "_JOINED_BYTES", joined_bytes)
    for seed in range(50):
        pair = Pair()
        pair.run(seed)
        assert pair.commands == [[], []]
        assert not pair.has_failed
        assert not any(pair.in_flight)


@pytest.mark.parametrize("notices", list(product((False, True), repeat=2)), ids=str)
@pytest.mark.parametrize("late_s", [0.0, 2 * SILENCE_S])
def test_both_messages_arrive_wherever_the_link_fails(notices, late_s):
    for seed, passes in enumerate(product(range(NEVER), repeat=2)):
        pair = Pair(passes, notices, (0.0, late_s))
        pair.run(seed)
        for swap, commands in zip(pair.swaps, pair.commands, strict=True):
            assert swap.is_linked == (Command.CUT not in commands)
            assert not swap.is_linked or not (swap.unsent or swap.space)


def test_a_late_peer_keeps_the_link_and_leaves_no_deposit():
    pair = Pair(starts=(0.0, 5 * SILENCE_S))
    pair.run(0)
    assert pair.commands == [[Command.DEPOSIT, Command.WITHDRAW], []]


def test_leaders_link_only_after_all_are_ready_and_any_failure_ends_the_epoch():
    agreement = Agreement(0.0)
    assert agreement.on_votes([Vote.READY, Vote.WAITING], 0.0) is None
    assert agreement.on_votes([Vote.READY, Vote.READY], 0.0) is Phase.DIALING
    assert agreement.vote(1.0, has_all_links=False, has_lost_link=False) is Vote.WAITING
    assert agreement.vote(1.0, has_all_links=False, has_lost_link=True) is Vote.FAILED
    assert agreement.vote(99.0, has_all_links=False, has_lost_link=False) is Vote.FAILED
    assert agreement.vote(99.0, has_all_links=True, has_lost_link=False) is Vote.READY
    assert agreement.on_votes([Vote.READY, Vote.WAITING], 1.0) is None
    assert agreement.on_votes([Vote.READY, Vote.READY], 1.0) is Phase.LINKED
    assert agreement.on_votes([Vote.READY, Vote.READY], 1.0) is None
    assert agreement.on_votes([Vote.READY, Vote.FAILED], 1.0) is Phase.IDLE
    assert agreement.epoch == 1


def test_the_pause_grows_with_each_failure_until_links_have_lasted():
    agreement = Agreement(0.0)
    now = 0.0
    pauses = []
    for lasts_s in [0.0] * 8 + [100.0]:
        agreement.on_votes([Vote.READY], now)
        agreement.on_votes([Vote.READY], now)
        now = failed_at = now + lasts_s
        agreement.on_votes([Vote.FAILED], now)
        while agreement.vote(now, has_all_links=False, has_lost_link=False) is Vote.WAITING:
            now += 0.25
        pauses.append(now - failed_at)
    assert pauses == [0.25, 0.75, 1.75, 3.75, 7.75, 15.75, 30.0, 30.0, 0.25]
