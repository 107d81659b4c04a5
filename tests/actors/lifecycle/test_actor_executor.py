"""Kills that overtake the start of an actor in a shared worker."""

from types import SimpleNamespace

from tests.actors.fakes import CALLER, FakeRuntime, workplace_of
from zray.actors.lifecycle.actor_executor import ActorExecutor
from zray.actors.work_queue import ActorEnd
from zray.protocol import messages
from zray.protocol.rows import ActorStart

ACTOR = b"a" * 16


def test_a_kill_before_the_first_journaled_actor_of_a_worker_is_confirmed():
    runtime, notified = FakeRuntime(), []
    runtime.notify = lambda rpc: notified.append((type(rpc), rpc.actor))
    executor = ActorExecutor(workplace_of(runtime))
    executor.kill(ActorEnd(ACTOR, 0, killed=True))
    executor.switcher = SimpleNamespace()  # The worker creates it when it dequeues the start.
    executor.start(ActorStart(ACTOR, 0, b"class", {}, b"", (CALLER, "")))
    assert notified == [(messages.ActorExit, ACTOR)]
