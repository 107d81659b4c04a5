"""Tests that actor calls with remote arguments run in order once the arguments are local."""

from collections.abc import Callable
from typing import Any, cast

import pytest

from tests.actors.fakes import CALLER, ME, FakeRuntime
from tests.argument_records import record
from tests.wire import decode
from zray.actors.actor_call import ActorCall
from zray.actors.embedded.argument_wait import ArgumentWaiter
from zray.client.core_worker import CoreWorker
from zray.protocol import messages, outcome
from zray.protocol.ids import object_id

ONE, OTHER = b"actor-1", b"actor-2"
NEIGHBOUR = ME[:4] + b"abcd"
"""A process on the same node."""


class Arriving(FakeRuntime):
    """A fake runtime in which the test decides when objects arrive."""

    def __init__(self) -> None:
        super().__init__()
        self.node = ME
        self.awaited: dict[Any, Callable[[], None]] = {}

    def when_ready(self, key: Any, callback: Callable[[], None]) -> bool:
        self.awaited[key] = callback
        return False


@pytest.fixture
def runtime() -> Arriving:
    return Arriving()


@pytest.fixture
def woken() -> list[None]:
    return []


@pytest.fixture
def absent(runtime: Arriving, woken: list[None]) -> ArgumentWaiter:
    return ArgumentWaiter(cast(CoreWorker, runtime), lambda: woken.append(None))


def call(
    number: int, *objects: int, actor: bytes = ONE, client: bytes = NEIGHBOUR, place: bytes = b""
) -> ActorCall:
    """Return a call that takes these objects, which are remote unless ``place`` is given."""
    found = place or outcome.REMOTE_OUTCOME
    filled = {at: (object_id(CALLER, each), found) for at, each in enumerate(objects)}
    arguments = record(entries=filled).pack()
    return ActorCall(client, 0, actor, number, "m", 1, arguments)


def test_a_call_waits_for_all_its_arguments_and_blocks_later_calls(runtime, absent, woken):
    first, second, third = call(1, 7, 8), call(2), call(3, 9)
    assert [absent.defer(each) for each in (first, second, third)] == [True, True, True]
    assert not absent.defer(call(1, actor=OTHER)), "calls of other actors are not blocked"
    seven, eight = runtime.awaited
    runtime.awaited[seven]()
    assert (list(absent.ready), woken) == ([], [])
    runtime.awaited[eight]()
    assert woken == [None]
    assert absent.take() == (first, [seven, eight])
    assert absent.take() == (second, [])
    assert not absent.ready
    assert len(runtime.awaited) == 3, "the next call's argument is prefetched"
    runtime.awaited[next(reversed(runtime.awaited))]()
    assert absent.take()[0] is third
    assert not absent.defer(call(4)), "no call is waiting any more"


def test_a_stored_argument_counts_as_local_only_for_a_local_caller(runtime, absent):
    stored = bytes([outcome.STORED]) + bytes(16)
    assert not absent.defer(call(1, 7, place=stored))
    assert absent.defer(call(2, 7, place=stored, client=CALLER))


def test_arguments_stay_referenced_while_the_call_needs_them(runtime, absent):
    assert absent.defer(call(1, 7))
    said = [type(decode(each)) for each in runtime.session.outbox.calls]
    assert said == [messages.AddRef], "the worker adds a reference at the node"
    ((key, came),) = runtime.awaited.items()
    came()
    assert runtime.session.references.is_shared(key)
    assert absent.take()[1] == [key]
