"""Tests which keys may run beside a plain wait."""

import pytest

from zray.actors.keyed.interleaving import HELD_UP_S_MAX, Interleaving, Mode


@pytest.mark.parametrize(
    ("option", "modes"),
    [
        (None, [Mode.BLOCKING, Mode.EXCLUSIVE]),
        (True, [Mode.OPEN, Mode.OPEN]),
        (False, [Mode.BLOCKING, Mode.BLOCKING]),
    ],
)
def test_the_option_and_the_awaited_work_select_the_mode(option, modes):
    assert [Interleaving(option).begin("a", (), is_for_key=each) for each in (False, True)] == modes


def test_nested_waits_end_in_reverse_order_unless_a_key_needs_the_outer_one():
    shard = Interleaving(None)
    shard.begin("a", [b"b"], is_for_key=True)
    assert [shard.may_run(None, key) for key in (b"b", b"c")] == [True, False]
    shard.begin("b", (), is_for_key=True)
    assert (shard.may_run("a", b"a"), shard.may_run("b", b"b")) == (False, True)
    shard.end("b")
    shard.begin("b", [b"a"], is_for_key=True)
    assert shard.may_run("a", b"a")
    shard.end("a")
    shard.end("b")
    assert shard.may_run(None, b"c")


def opens_at(shard, *times):
    return [shard.check(each * HELD_UP_S_MAX, holds_up_others=True) for each in times]


@pytest.mark.reaches("actors.keyed.interleaving.HELD_UP_S_MAX", HELD_UP_S_MAX)
def test_a_long_wait_opens_the_shard_until_it_ends():
    shard = Interleaving(None)
    shard.begin("a", (), is_for_key=False)
    assert shard.check(-1000.0, holds_up_others=False) is None
    assert opens_at(shard, 0, 0.9, 1) == [None, None, "a"]
    assert shard.begin("b", (), is_for_key=False) is Mode.OPEN
    shard.end("a")
    assert shard.begin("a", (), is_for_key=False) is Mode.BLOCKING
    assert opens_at(shard, 1.1) == [None]


@pytest.mark.reaches("actors.keyed.interleaving.HELD_UP_S_MAX", HELD_UP_S_MAX)
def test_the_short_waits_of_one_turn_add_up():
    shard, opened = Interleaving(None), []
    for turn, time in (("a", 0), ("b", 0.6), ("b", 1.2), ("b", 1.7), ("b", 1.8)):
        shard.begin(turn, (), is_for_key=False)
        opened += opens_at(shard, time)
        shard.end(turn)
    assert opened == [None, None, None, "b", "b"]


def test_a_shard_that_must_not_interleave_never_opens():
    shard = Interleaving(False)
    shard.begin("a", (), is_for_key=True)
    assert opens_at(shard, 0, 100) == [None, None]
