"""Tests that a journaled actor's crash at any step neither loses nor repeats a call.

A kill at a random time usually hits a waiting worker. Here the worker kills itself once, before or
after a named step, while many calls are in flight.
"""

import importlib
import os
import signal

import pytest

import zray
from zray.actors.recovery import checkpointer

pytestmark = [pytest.mark.slow, pytest.mark.no_retry]

REPLAY = "zray.actors.recovery.replay.replayer:Replayer.run"
STEPS = [
    ("replay", "zray.actors.recovery.call_log:CallLog._add_queued"),
    ("replay", REPLAY),
    *(
        (recovery, step)
        for recovery in ("replay", "state")
        for step in (
            "zray.actors.recovery.checkpointer:Checkpointer.write",
            "zray.journal.journal:Journal.append",
            "zray.journal.journal:Journal.start_at",
            "zray.actors.result_batcher:ResultBatcher._messages",
            "zray.client.sender:Sender._send_outbox",
            "zray.net.direct_transport:DirectTransport.send",
        )
    ),
]
CALLS = 400


def die_at(step, when, path, passes):
    """Make this process kill itself at a step, after it has passed that step `passes` times."""
    module, _colon, name = step.partition(":")
    owner, method = name.split(".")
    cls = getattr(importlib.import_module(module), owner)
    runs = getattr(cls, method)
    left = [passes]

    def die():
        left[0] -= 1
        if left[0] < 0 and not os.path.exists(path):
            with open(path, "w"):
                os.kill(os.getpid(), signal.SIGKILL)

    def watched(*arguments, **named):
        if when == "before":
            die()
        found = runs(*arguments, **named)
        if when == "after":
            die()
        return found

    setattr(cls, method, watched)


@zray.remote
class Log:
    def __init__(self, folder):
        self.rows = []
        self.folder = folder

    def __setstate__(self, state):
        vars(self).update(state)
        if os.path.exists(self.folder + "/first"):
            die_at(REPLAY, "before", self.folder + "/died", 0)

    def arm(self, step, when, passes):
        checkpointer._STALE_BYTES = checkpointer._STALE_RATIO = 0  # Each checkpoint cuts the log.
        die_at(step, when, self.folder + "/died", passes)

    def add(self, number):
        self.rows.append(number)
        return len(self.rows) - 1

    def add_and_tell(self, other, number):
        if number % 3 == 0:
            os.getpid()  # This forces a checkpoint.
        return zray.get(other.add.remote(self.add(number)))

    def fall(self):
        if not os.path.exists(self.folder + "/first"):
            with open(self.folder + "/first", "w"):
                os.kill(os.getpid(), signal.SIGKILL)

    def all(self):
        return self.rows


@pytest.mark.parametrize("passes", [3, 6, 9])
def test_pipelined_calls_run_once_across_a_checkpoint(node, tmp_path, passes):
    log = Log.options(recovery="replay", checkpoint_every=7).remote(str(tmp_path))
    log.arm.remote("zray.actors.recovery.checkpointer:Checkpointer.write", "after", passes)
    assert zray.get([log.add.remote(each) for each in range(CALLS)], timeout=20) == [*range(CALLS)]
    call_until_it_dies(log, tmp_path, Log.remote(str(tmp_path)))


def call_until_it_dies(log, tmp_path, other):
    """Send small rounds of calls until the worker has died, and check every reply.

    The earlier calls may not reach the crash point, because hundreds can pass a step as one batch.
    """
    count, told = CALLS, []
    while len(told) < 10 or not os.path.exists(tmp_path / "died"):
        assert count < 20 * CALLS, "the worker did not reach the crash point"
        numbers = range(count, count + 10)
        assert zray.get([log.add.remote(each) for each in numbers], timeout=20) == [*numbers]
        told.append(count + 10)
        assert zray.get(log.add_and_tell.remote(other, told[-1]), timeout=20) == len(told) - 1
        count += 11
    assert zray.get(other.all.remote(), timeout=20) == told
    assert zray.get(log.all.remote(), timeout=20) == list(range(count))


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(("recovery", "step"), STEPS, ids=lambda each: each.partition(":")[2])
def test_a_crash_at_any_step_neither_loses_nor_repeats_a_call(node, tmp_path, step, when, recovery):
    die_and_compare(Log.options(recovery=recovery), tmp_path, step, when)


def die_and_compare(log_class, tmp_path, step, when):
    """Call two actors, of which one dies at a step, and check every reply."""
    log, other = log_class.remote(str(tmp_path)), log_class.remote(str(tmp_path))
    if step == REPLAY:
        refs = [log.add.remote(number) for number in range(CALLS // 2)]
        log.fall.remote()
        refs += [log.add.remote(number) for number in range(CALLS // 2, CALLS)]
    else:
        log.arm.remote(step, when, 5)
        refs = [log.add.remote(number) for number in range(CALLS)]
    assert zray.get(refs, timeout=20) == list(range(CALLS))
    call_until_it_dies(log, tmp_path, other)
