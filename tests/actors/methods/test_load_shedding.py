"""Simulates a mailbox under load on a virtual clock. A plain FIFO queue is the oracle."""

import heapq
import random
import statistics
from collections import Counter
from math import inf
from types import SimpleNamespace
from typing import NamedTuple

import pytest

from zray.actors.actor_call import ActorCall
from zray.actors.methods.batches import members_of
from zray.actors.methods.load_shedding import Durations, Request, Shedder
from zray.actors.methods.mailbox import Callers, Mailbox, Reason, Skip

NODE, CALLER = b"node", b"caller--"
TIMEOUT_S, SECONDS, REPLY_S = 0.5, 20, 0.0005


class Job(NamedTuple):
    sent_at: float
    takes_s: float
    timeout_s: float | None = TIMEOUT_S


def fifo(jobs, slots=1, *, interrupts=False):
    """Return the timely answers of a queue that skips only expired calls."""
    free_at, timely = [0.0] * slots, 0
    for job in jobs:
        start, due_at = max(free_at[0], job.sent_at), job.sent_at + job.timeout_s
        if start < due_at:
            end = start + job.takes_s
            heapq.heapreplace(free_at, min(end, due_at) if interrupts else end)
            timely += end + REPLY_S < due_at
    return timely


def simulate(jobs, slots=1, *, interrupts=False, batch_size=0, is_journaled=False, change=None):
    """Return the number of calls that were "timely", "late", or skipped for each Reason."""
    mailbox = Mailbox(Callers(NODE, {}), {"": slots}, is_serial=slots == 1 and not interrupts)
    group, counts = mailbox.default, Counter()
    if batch_size:
        policy = SimpleNamespace(wire_name="m", group="", batch_size=batch_size, batch_wait_s=0.0)
        mailbox.policy_of = lambda _call: policy
    if is_journaled:
        mailbox.is_repeat = lambda _call, _keys: False
    due_at = [job.sent_at + (job.timeout_s or inf) for job in jobs]
    events = [(job.sent_at, index, None) for index, job in enumerate(jobs)]
    while events:
        now, index, call = heapq.heappop(events)
        if call is None:
            timeout_s = jobs[index].timeout_s
            deadline = timeout_s and (NODE, due_at[index], timeout_s, 0.0)
            call = ActorCall(CALLER, 0, b"a", index + 1, "m", 1, b"\0", None, deadline, now)
            mailbox.put([change(call) or call if change else call])
        else:
            for each in members_of(call):
                counts["timely" if now + REPLY_S < due_at[each.number - 1] else "late"] += 1
            if call.run is not None:
                group.shedder.finish(call.run, now, is_cut_short=call.is_cancelled)
            mailbox.finish(group, call)
        while (taken := mailbox.take(group, now)) or (mailbox.timer and not group.running):
            if taken is None:
                mailbox.batch_due(mailbox.timer.first)
                mailbox.timer = None
            elif isinstance(taken, Skip):
                counts[taken.reason] += 1
            else:
                assert taken.members or not batch_size, "a batch method gets a single value"
                index = members_of(taken)[0].number - 1
                end = now + jobs[index].takes_s
                if interrupts and not batch_size and end > due_at[index]:
                    end, taken.is_cancelled = due_at[index], True
                heapq.heappush(events, (end, index, taken))
    mailbox.check()
    assert counts.total() == len(jobs)
    return counts


def arrivals(rng, rate, length, *, start=1.0, seconds=SECONDS, timeout_s=TIMEOUT_S):
    """Return the jobs of a Poisson process."""
    jobs, now = [], start
    while (now := now + rng.expovariate(rate)) < start + seconds:
        jobs.append(Job(now, length(rng), timeout_s))
    return jobs


def even(mean_s):
    return lambda rng: mean_s * rng.uniform(0.95, 1.05)


KINDS = {
    "serial": {},
    "threaded": {"slots": 4},
    "async": {"slots": 4, "interrupts": True},
    "batches": {"batch_size": 4},
    "journaled batches": {"batch_size": 4, "is_journaled": True},
    "async batches": {"batch_size": 4, "interrupts": True},
}


@pytest.mark.parametrize("load", [0.5, 1, 2, 10])
@pytest.mark.parametrize("kind", KINDS)
def test_timely_answers_stay_near_the_capacity(kind, load):
    options = KINDS[kind]
    capacity = options.get("slots", 1) * options.get("batch_size", 1) / 0.04
    jobs = arrivals(random.Random(1), load * capacity, even(0.04))
    counts = simulate(jobs, **options)
    assert counts["timely"] > 0.9 * min(len(jobs), capacity * SECONDS)
    if load < 1:
        assert counts["timely"] == len(jobs)


UNEVEN = {
    "exponential": lambda rng: rng.expovariate(50),
    "lognormal": lambda rng: rng.lognormvariate(-5.5, 1.8),
    "pareto": lambda rng: 0.005 * rng.paretovariate(1.3),
    "mostly quick": lambda rng: 0.2 if rng.random() < 0.1 else 0.001,
    "half and half": lambda rng: 0.1 if rng.random() < 0.5 else 0.001,
    "mostly slow": lambda rng: 0.2 if rng.random() < 0.7 else 0.001,
    "mostly too slow": lambda rng: 0.6 if rng.random() < 0.6 else 0.001,
    "outliers": lambda rng: 1.0 if rng.random() < 0.003 else 0.005,
}


def timely_answers(lengths, load, **options):
    """Return the timely answers of the mailbox and of the oracle, over several seeds."""
    rng, length = random.Random(0), UNEVEN[lengths]
    rate = load * options.get("slots", 1) * 10_000 / sum(length(rng) for _ in range(10_000))
    runs = [arrivals(random.Random(seed), rate, length, seconds=1500 / rate) for seed in range(3)]
    return (
        sum(simulate(jobs, **options)["timely"] for jobs in runs),
        sum(fifo(jobs, **options) for jobs in runs),
    )


@pytest.mark.parametrize("lengths", UNEVEN)
@pytest.mark.parametrize("kind", ["serial", "async"])
def test_a_method_of_uneven_length_loses_no_timely_answers(kind, lengths):
    for load in (0.5, 1, 2, 10):
        timely, expected = timely_answers(lengths, load, **KINDS[kind])
        assert timely >= 0.98 * expected, "the two queues pick different calls, which is noise"


@pytest.mark.parametrize("kind", ["serial", "async"])
def test_methods_of_uneven_length_gain_timely_answers_overall(kind):
    counts = [timely_answers(each, 2, **KINDS[kind]) for each in UNEVEN]
    assert sum(timely - expected for timely, expected in counts) > 0


@pytest.mark.parametrize("history", [0, 30])
@pytest.mark.parametrize("outliers", [1, 3])
@pytest.mark.parametrize("burst", [50, 150])  # In the longer one, later calls replace shed ones.
def test_a_burst_of_quick_calls_behind_outliers_loses_nothing(history, outliers, burst):
    jobs = [Job(0.01 * at, 0.001) for at in range(history)]
    jobs += [Job(1.0 + at, 0.45) for at in range(outliers - 1)] + [Job(outliers, 0.6)]
    jobs += [Job(outliers + 0.2, 0.001)] * burst
    assert simulate(jobs)["timely"] == fifo(jobs) >= history + min(burst, 99)


def test_the_estimate_is_the_median_of_the_recent_durations():
    durations, timely = Durations(), [0.45, 0.001, 0.003, 0.4, 0.002] * 3
    for each in timely:
        durations.record("work", each)
    assert durations.estimate_s("work", TIMEOUT_S, is_minimum=False) == statistics.median(timely)


@pytest.mark.parametrize("kind", ["serial", "batches"])
def test_a_probe_saves_a_burst_of_calls_that_are_quicker_than_the_estimate(kind):
    jobs = [Job(at, 0.3) for at in range(20)] + [Job(30.0, 0.6)]
    assert simulate(jobs + [Job(30.3, 0.001)] * 100, **KINDS[kind])["timely"] >= 20 + 90
    assert simulate(jobs + [Job(30.3, 0.3)] * 100)["late"] == 2


@pytest.mark.parametrize("burst", [1, 5, 20])
def test_quick_calls_of_a_slow_method_survive_one_late_call(burst):
    jobs = [Job(at, 0.3) for at in range(20)] + [Job(30.0, 0.6)] + [Job(30.3, 0.001)] * burst
    assert simulate(jobs)["timely"] == fifo(jobs) == 20 + burst


def test_nothing_is_shed_before_a_call_has_finished_too_late():
    jobs = [Job(at, 0.3) for at in range(20)] + [Job(30.0, 0.3, 1.0), Job(30.0, 0.001)]
    assert simulate(jobs) == {"timely": 22}


BEHIND_A_LATE_PROBE = [Job(30.0, 0.6), Job(30.3, 0.3), Job(30.5, 0.001)]


def test_the_shedding_ends_when_the_queue_has_emptied():
    jobs = [Job(at, 0.3) for at in range(20)] + BEHIND_A_LATE_PROBE
    assert simulate(jobs) == {"timely": 20, "late": 2, Reason.SHED: 1}
    jobs += [Job(31.0, 0.3, 1.0), Job(31.0, 0.001)]
    assert simulate(jobs) == {"timely": 22, "late": 2, Reason.SHED: 1}


def test_an_outdated_estimate_does_not_shed_for_ever():
    rng = random.Random(0)
    slow = arrivals(rng, 100, even(0.45), seconds=10)
    quick = arrivals(rng, 100, even(0.001), start=11.0)
    assert simulate(slow + quick)["timely"] > 0.95 * len(quick)


def test_interrupted_calls_are_enough_to_learn_that_calls_take_longer():
    stall = [Job(1.0, 0.6)] * 4
    jobs = stall + arrivals(random.Random(0), 1000, even(0.04))
    assert simulate(jobs, 4, interrupts=True)["timely"] > 0.9 * 100 * SECONDS


def test_durations_beyond_the_timeout_do_not_keep_interrupted_calls_from_counting():
    outage = [Job(at, 0.9, 1.0) for at in range(20)] + [Job(20.0, 0.6)] * 4
    jobs = outage + arrivals(random.Random(0), 1000, even(0.04), start=20.0)
    assert simulate(jobs, 4, interrupts=True)["timely"] > 0.9 * 100 * SECONDS


def must_finish(call):
    call.must_finish = True


def inherited(call):
    call.deadline = *call.deadline[:3], inf


def without_deadline(call):
    call.deadline = None


@pytest.mark.parametrize("spare", [must_finish, inherited, without_deadline])
def test_some_calls_are_never_shed(spare):
    jobs = [Job(at, 0.3) for at in range(20)] + BEHIND_A_LATE_PROBE
    counts = simulate(jobs, change=lambda call: call.number == len(jobs) and spare(call))
    assert counts == {"timely": 21, "late": 2}


def test_a_call_that_finds_a_free_slot_does_not_end_the_shedding_of_a_hot_key():
    shedder = Shedder()
    for at in range(20):
        run = shedder.start(Request("m", at, at + 0.5), at)
        shedder.finish(run, at + 0.3, is_cut_short=False)
    assert shedder.finish(shedder.start(Request("m", 30, 30.5), 30), 30.6, is_cut_short=False)
    probe = shedder.start(Request("m", 30.3, 30.8), 30.6)
    assert shedder.finish(probe, 30.9, is_cut_short=False)
    quiet = shedder.start(Request("m", 30.91, 31.41), 30.91)
    assert not shedder.finish(quiet, 30.92, is_cut_short=False)
    assert shedder.is_hopeless(Request("m", 30.5, 31.0), 30.93)
    assert not shedder.is_hopeless(Request("another", 30.5, 31.0), 30.93)


@pytest.mark.reaches("actors.methods.load_shedding._METHODS_MAX", 2)
def test_the_durations_of_unknown_methods_do_not_accumulate():
    shedder = Shedder()
    for name in "abcde":
        shedder.finish(shedder.start(Request(name, 0.0, 1.0), 0.0), 0.5, is_cut_short=False)
    assert [*shedder._durations.by_method] == ["e"]
