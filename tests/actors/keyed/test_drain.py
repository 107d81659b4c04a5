"""Tests when a shard changes its code."""

from zray.actors.keyed.drain import Drain, Step


def steps(drain, *states):
    return [drain.step(now, {*calls}, has_turns=True) for now, calls in states]


def test_a_turn_that_can_be_undone_delays_the_change_only_for_the_pause():
    assert steps(Drain(0, 10, may_give_up=True), (9, ""), (10, "")) == [Step.PAUSE, Step.CHANGE]
    assert Drain(0, 10, may_give_up=True).step(0, set(), has_turns=False) is Step.CHANGE


def test_the_shard_pauses_again_after_its_slow_open_calls():
    states = (9, "a"), (10, "a"), (500, "ab"), (600, "b"), (605, "c"), (610, "")
    expected = [Step.PAUSE, Step.GO_ON, Step.GO_ON, Step.PAUSE, Step.PAUSE, Step.CHANGE]
    assert steps(Drain(0, 10, may_give_up=False), *states) == expected


def test_an_upgrade_gives_up_after_three_times_its_pause():
    states = (10, "a"), (29, "a"), (30, "a")
    assert steps(Drain(0, 10, may_give_up=True), *states) == [Step.GO_ON, Step.GO_ON, Step.GIVE_UP]
