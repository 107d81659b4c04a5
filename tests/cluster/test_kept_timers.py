"""A durable receiver keeps the delayed calls of senders that have no journal."""

import os
import signal
import uuid
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray import errors

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


class Cart:
    def __init__(self, _key=None):
        self.events = []

    def add(self, event):
        self.events.append(event)
        return len(self.events)

    @zray.method(batch_size=4)
    def add_all(self, events):
        return [*map(self.add, events)]

    def crash_once(self, mark):
        if not Path(mark).exists():
            Path(mark).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return Cart.add(self, "crashed")

    @zray.method(retry_exceptions=True, max_task_retries=2)
    def fail_once(self, mark):
        if not Path(mark).exists():
            Path(mark).touch()
            raise ConnectionError
        return Cart.add(self, "failed")

    def block(self, gate):
        wait_until(Path(gate).exists, 60)

    def read(self):
        return self.events


class AsyncCart(Cart):
    async def add(self, event):
        return super().add(event)

    @zray.method(batch_size=4)
    async def add_all(self, events):
        return [Cart.add(self, each) for each in events]


@zray.remote(num_cpus=0)
class Sender:
    def run(self, body):
        return body()


@pytest.fixture(params=["replay", "state", "key", "async state", "async key"])
def cart(request, tmp_path):
    options = {"name": uuid.uuid4().hex, "durable": str(tmp_path / "state")}
    *is_async, kind = request.param.split()
    cls = AsyncCart if is_async else Cart
    if kind == "key":
        carts = zray.KeyedActors(cls, shards=1, **options)
        yield carts["ann"]
        carts.close()
    else:
        actor = zray.remote(cls).options(recovery=kind, **options).remote()
        yield actor
        zray.kill(actor)


def get(refs):
    return zray.get(refs, timeout=60)


def events_after_death(cart, body):
    """Run `body` in a sender, kill that, and return the events up to its last timer."""

    def send():
        body()
        cart.add.options(after=1.5).remote("last")
        return get(cart.read.remote())

    sender = Sender.remote()
    assert "last" not in get(sender.run.remote(send))
    zray.kill(sender)
    wait_until(lambda: "last" in get(cart.read.remote()))
    return get(cart.read.remote())[:-1]


def test_the_calls_of_a_killed_sender_run_once(cart):
    def send():
        cart.add.options(after=1.2).remote([zray.put(np.ones(200_000))])
        cart.add_all.options(after=1.1, num_returns=0).remote("batched")
        cart.add.options(after=1).remote(event=zray.put("stored"))
        zray.cancel(cart.add.options(after=0.5).remote("cancelled"))
        assert get(cart.add.options(after=0.01).remote("answered")) == 1

    events = events_after_death(cart, send)
    ((nested,),) = [each for each in events if type(each) is list]
    events.remove([nested])
    assert sorted(events) == ["answered", "batched", "stored"]
    assert get(nested).sum() == 200_000


def test_a_living_sender_gets_its_result_after_a_crash_or_a_retry(cart, tmp_path):
    def send():
        assert get(cart.crash_once.options(after=0.01).remote(tmp_path / "crashed")) == 1
        assert get(cart.fail_once.options(after=0.01).remote(tmp_path / "failed")) == 2
        assert get(cart.add_all.options(after=0.01).remote("batched")) == 3

    assert events_after_death(cart, send) == ["crashed", "failed", "batched"]


def test_a_call_that_has_expired_or_was_cancelled_in_the_mailbox_never_runs(cart, tmp_path):
    def send():
        late = cart.add.options(after=0.2, timeout=0.05).remote("late")
        cancelled = cart.add.options(after=0.1).remote("cancelled")
        cart.block.remote(tmp_path / "gate")
        with pytest.raises(errors.DeadlineExceededError):
            get(late)
        zray.cancel(cancelled)
        with pytest.raises(errors.TaskCancelledError):
            get(cancelled)
        (tmp_path / "gate").touch()

    assert events_after_death(cart, send) == []


@pytest.mark.parametrize("cancels", [False, True])
def test_a_retried_task_sets_its_timer_once(cart, tmp_path, cancels):
    delay_s = 8 if cancels else 3  # The retry may have to start a worker before it can cancel.

    def send():
        timer = cart.add.options(after=delay_s).remote("due")
        zray.get(cart.read.remote())
        if not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os._exit(1)
        if cancels:
            zray.cancel(timer)

    get(zray.remote(send).remote())
    get(cart.add.options(after=delay_s + 1.5).remote("last"))
    assert get(cart.read.remote()) == ["due", "last"][cancels:]


def test_a_retry_is_told_that_its_first_attempt_has_made_the_call(cart, tmp_path):
    def send():
        zray.get(cart.add.options(after=0.1).remote("due"))
        os._exit(1)

    with pytest.raises(errors.CallRecoveryError, match="an earlier attempt of its task has made"):
        get(zray.remote(send).remote())
    assert get(cart.read.remote()) == ["due"]


def test_the_deletion_of_a_key_ends_its_kept_timers(tmp_path):
    carts = zray.KeyedActors(Cart, name=uuid.uuid4().hex, shards=1, durable=str(tmp_path))
    timer = carts["ann"].add.options(after=0.5).remote("due")
    carts.delete("ann")
    with pytest.raises(errors.TaskCancelledError, match="deleted"):
        get(timer)
    assert not carts.keys()
    carts.close()
