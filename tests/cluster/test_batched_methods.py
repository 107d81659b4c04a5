"""`@zray.method(batch_size=)`: a method that takes the queued calls' arguments as lists."""

import os
import signal
from pathlib import Path

import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray.exceptions import DeadlineExceededError, OptionError, TaskCancelledError

pytestmark = pytest.mark.usefixtures("node")


class Model:
    def __init__(self):
        self.batches = []

    @zray.method(batch_size=4, batch_wait=1e6)
    def scale(self, x, *, factor=2):
        self.batches.append([np.sum(each) for each in x])
        return [each * by for each, by in zip(x, factor, strict=True)]

    @zray.method(batch_size=100, batch_wait=0.01)
    def echo(self, x):
        self.batches.append(x)
        return np.array(x)

    @zray.method(batch_size=2, batch_wait=1e6)
    def misbehave(self, how):
        return {"raise": lambda: 1 / 0, "short": lambda: [1], "text": lambda: "ab"}[how[0]]()

    @zray.method(batch_size=3, batch_wait=1e6)
    def crash_once(self, marker, other):
        self.batches.append(len(marker))
        count = zray.get(other[0].echo.remote(0))
        if not Path(marker[0]).exists():
            Path(marker[0]).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return [count] * len(marker)

    def read(self):
        return self.batches

    def block(self, gate):
        wait_until(Path(gate).exists, 60)


class AsyncModel(Model):
    @zray.method(batch_size=4, batch_wait=1e6)
    async def scale(self, x, *, factor=2):
        return Model.scale(self, x, factor=factor)


@pytest.fixture(
    params=[
        (Model, {}),
        (Model, {"isolation": "shared"}),
        (Model, {"recovery": "replay"}),
        (Model, {"recovery": "state", "isolation": "shared"}),
        (Model, {"concurrency_groups": {"other": 1}}),
        (AsyncModel, {"max_concurrency": 1}),
        (AsyncModel, {"max_concurrency": 1, "isolation": "shared"}),
    ],
    ids=lambda param: f"{param[0].__name__}{param[1]}",
)
def model(request):
    cls, options = request.param
    return zray.remote(cls).options(**options).remote()


def test_a_batch_runs_when_it_is_full_another_call_follows_or_its_wait_is_over(model):
    refs = [model.scale.remote(n) for n in range(5)]
    refs += [model.scale.remote(x=5, factor=3), model.scale.remote(np.ones(100_000))]
    assert zray.get(model.read.remote()) == [[0, 1, 2, 3], [4, 5, 100_000]]
    assert [np.sum(each) for each in zray.get(refs)] == [0, 2, 4, 6, 8, 15, 200_000]
    assert zray.get(model.echo.remote(7)) == 7


def test_cancelled_and_expired_calls_leave_their_batch(model, tmp_path):
    zray.get(model.read.remote())
    model.block.remote(tmp_path / "gate")
    first, cancelled = model.scale.remote(1), model.scale.remote(2)
    expired, last = model.scale.options(timeout=0.05).remote(3), model.scale.remote(4)
    batches = model.read.remote()  # It ends the wait of the batch, which can't fill up now.
    with pytest.raises(DeadlineExceededError):
        zray.get(expired)
    # A call that is just moving between two queues would be reported only at its turn.
    wait_until(lambda: zray.cancel(cancelled) or zray.wait([cancelled], timeout=0.1)[0])
    with pytest.raises(TaskCancelledError):
        zray.get(cancelled)
    (tmp_path / "gate").touch()
    assert zray.get([first, last]) == [2, 8]
    assert [x for batch in zray.get(batches) for x in batch] == [1, 4]


def test_an_error_or_a_wrong_result_fails_every_call_of_the_batch(model):
    for how, kind in (("raise", ZeroDivisionError), ("short", ValueError), ("text", ValueError)):
        for ref in [model.misbehave.remote(how), model.misbehave.remote("")]:
            with pytest.raises(kind):
                zray.get(ref)


def test_a_held_call_runs_before_its_unreferenced_actor_ends():
    actor = zray.remote(Model).remote()
    zray.get(actor.read.remote())
    timer = actor.scale.options(after=0).remote(21)  # It does not keep the actor alive.
    other = zray.remote(Model).remote()
    zray.get(other.read.options(after=0.05).remote())
    del actor
    assert zray.get(timer) == 42


@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_a_recovered_actor_repeats_the_same_batches(recovery, tmp_path):
    model, other = (zray.remote(Model).options(recovery=recovery).remote() for _ in range(2))
    zray.get([model.scale.remote(zray.put(np.ones(50_000))) for _ in range(4)])
    zray.get([model.crash_once.remote(tmp_path / "crashed", other) for _ in range(3)])
    zray.kill(model, no_restart=False)
    assert zray.get(model.read.remote()) == [[50_000] * 4, 3]
    assert zray.get(other.read.remote()) == [[0]]


def test_the_calls_of_a_retried_task_are_not_batched_twice(tmp_path):
    @zray.remote
    def call(model, marker):
        values = zray.get([model.scale.remote(np.full(n * 9000, n)) for n in range(1, 5)])
        if not marker.exists():
            marker.touch()
            zray.kill(model, no_restart=False)
            os._exit(1)
        return [each[0] for each in values]

    model = zray.remote(Model).options(recovery="replay").remote()
    assert zray.get(call.remote(model, tmp_path / "died")) == [2, 4, 6, 8]
    assert len(zray.get(model.read.remote())) == 1


def test_wrong_uses_are_refused():
    def generates(self, x):
        yield x

    for function in (generates, lambda self: [], lambda self, *args: []):
        with pytest.raises(OptionError, match="batch_size"):
            zray.method(batch_size=2)(function)
    with pytest.raises(OptionError, match="needs batch_size"):
        zray.method(batch_wait=1)
    with pytest.raises(OptionError, match=r"zray\.method"):
        zray.remote(Model).remote().read.options(batch_size=2)
