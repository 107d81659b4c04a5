"""Tests that restarts and name reuse wait until an unreachable worker has certainly stopped."""

from hypothesis import given
from hypothesis import strategies as st

from zray.brokers.actor_manager.fencing import ActorFences, Command, FreeName, Stopped

W1, W2 = b"worker-1", b"worker-2"
A, B = b"a" * 16, b"b" * 16


def taken(fences: ActorFences) -> list[Command]:
    fences.check()
    commands, fences.commands = fences.commands, []
    return commands


def test_actors_of_a_lost_worker_may_restart_when_its_lease_expires() -> None:
    fences = ActorFences()
    fences.actor_started(A, W1, is_shared=False)
    fences.worker_lost(W1, 12.0, 10.0)
    fences.tick(11.9)
    assert taken(fences) == []
    assert fences.next_due == 12.0
    fences.tick(12.0)
    assert taken(fences) == [Stopped(W1)]
    assert fences.next_due == float("inf")


def test_a_lost_worker_with_an_expired_lease_counts_as_stopped_immediately() -> None:
    fences = ActorFences()
    fences.actor_started(A, W1, is_shared=False)
    fences.worker_lost(W1, 9.0, 10.0)
    fences.worker_lost(W2, 20.0, 10.0)
    assert taken(fences) == [Stopped(W1), Stopped(W2)], "W2 ran no actor"


def test_a_name_is_freed_when_the_worker_of_its_actor_is_dead() -> None:
    fences = ActorFences()
    fences.actor_started(A, W1, is_shared=False)
    assert not fences.actor_died(A)
    assert taken(fences) == []
    fences.worker_stopped(W1)
    assert taken(fences) == [FreeName(A), Stopped(W1)]
    assert fences.actor_died(B)


def test_a_dead_actor_on_a_lost_worker_keeps_its_name_until_the_worker_has_stopped() -> None:
    fences = ActorFences()
    fences.actor_started(A, W1, is_shared=False)
    fences.worker_lost(W1, 12.0, 10.0)
    assert not fences.actor_died(A)
    fences.tick(12.0)
    assert taken(fences) == [FreeName(A), Stopped(W1)]


def test_a_shared_actor_frees_its_name_immediately_unless_its_worker_is_lost() -> None:
    fences = ActorFences()
    fences.actor_started(A, W1, is_shared=True)
    fences.actor_started(B, W1, is_shared=True)
    assert fences.actor_died(A)
    fences.worker_lost(W1, 12.0, 10.0)
    assert not fences.actor_died(B)
    assert taken(fences) == []


def test_an_actor_that_ends_after_its_worker_frees_its_name_immediately() -> None:
    fences = ActorFences()
    fences.actor_started(A, W1, is_shared=False)
    fences.worker_stopped(W1)
    assert taken(fences) == [Stopped(W1)]
    assert fences.actor_died(A)


STEPS = st.lists(
    st.tuples(
        st.sampled_from(("start", "end", "lost", "stopped", "tick")),
        st.sampled_from((A, B)),
        st.sampled_from((W1, W2)),
        st.booleans(),
    ),
    max_size=30,
)


@given(STEPS)
def test_every_reserved_name_is_eventually_freed(
    steps: list[tuple[str, bytes, bytes, bool]],
) -> None:
    fences, now = ActorFences(), 0.0
    kept: set[bytes] = set()
    until: dict[bytes, float] = {}
    for what, actor, worker, flag in steps:
        now += 0.5
        if what == "start" and worker not in until:
            fences.actor_started(actor, worker, is_shared=flag)
        elif what == "end" and not fences.actor_died(actor):
            kept.add(actor)
        elif what == "lost":
            fences.worker_lost(worker, now + 2.0, now)
            until.setdefault(worker, now + 2.0)
        elif what == "stopped":
            fences.worker_stopped(worker)
        elif what == "tick":
            fences.tick(now)
        for command in taken(fences):
            if isinstance(command, FreeName):
                kept.discard(command.actor)
            else:
                until.pop(command.worker, None)
    for worker in (W1, W2):
        fences.worker_lost(worker, now + 2.0, now)
    fences.tick(now + 10.0)
    assert kept <= {each.actor for each in taken(fences) if isinstance(each, FreeName)}
