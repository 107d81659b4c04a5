"""Tests the waits of exits, retries and kept timers, with shorter limits than the real ones."""

import signal

import pytest

PRELUDE = """
import os, sys, time, zray

class Counter:
    def __init__(self, _key=None):
        self.count = 0
    def add(self, seconds=0):
        time.sleep(seconds)
        self.count += 1
        return self.count
    def tick(self):
        self.count += 1
    def block(self, gate):
        while not os.path.exists(gate):
            time.sleep(0.05)
        return "finished"

def create(kind):
    if kind == "key":
        return zray.KeyedActors(Counter, name="counter", shards=1, durable="state")["a"]
    return zray.remote(Counter).options(name="counter", recovery="state", durable="state").remote()

def inside(actor, function):
    return zray.get(actor.__ray_call__.remote(lambda _self: function()))

zray.init("local", num_cpus=2)
"""


def run(place, text, *arguments):
    return place.launch(PRELUDE + text, *arguments, embedded=True).communicate(timeout=60)


BACKLOG = """
from zray.client import last_checkpoints

counter = create("single")
zray.get(counter.add.remote())
last_checkpoints.HANDOVER_WAIT_S = 4
refs = [counter.add.remote(0.2) for _ in range(1000)]
"""


def test_the_exit_after_ctrl_c_has_a_total_limit(place):
    _out, err = run(place, BACKLOG + "raise KeyboardInterrupt")
    assert "'counter' ends without a last checkpoint (it is busy)" in err


def test_a_long_exit_says_once_what_it_waits_for_and_ctrl_c_ends_it(place):
    child = place.launch(PRELUDE + BACKLOG, embedded=True)
    line = child.stderr.readline()
    assert "calls of actor 'counter'. Ctrl-C ends the wait" in line
    child.send_signal(signal.SIGINT)
    assert child.communicate(timeout=60) == ("", "")


SHARD_BACKLOG = """
def shorten():
    from zray.actors.recovery import timer_senders
    timer_senders._WAIT_S = 0.2

counters = zray.KeyedActors(Counter, name="counter", shards=1, durable="state")
inside(counters["timed"], shorten)
delayed = counters["timed"].add.options(after=1).remote()
refs = [counters[key].add.remote(0.005) for key in range(1000)]
print(zray.get(delayed), len(zray.get(refs)))
"""


def test_a_delayed_call_behind_the_backlog_of_a_shard_has_its_result(place):
    assert run(place, SHARD_BACKLOG) == ("1 1000\n", "")


REPEATS_A_LONG_CALL = """
@zray.remote
def launch(counter, folder):
    from zray.actors import unchecked_calls
    unchecked_calls._STALL_S = 0.5
    ref = counter.block.remote(f"{folder}/gate")
    if not os.path.exists(f"{folder}/died"):
        zray.wait([ref], timeout=1)
        open(f"{folder}/died", "w").close()
        os._exit(1)
    return [ref]

counter = create("single")
(ref,) = zray.get(launch.remote(counter, os.getcwd()))
open("gate", "w").close()
print(zray.get(ref))
"""


def test_a_retry_succeeds_if_its_repeat_waits_behind_the_long_call_itself(place):
    assert run(place, REPEATS_A_LONG_CALL)[0] == "finished\n"


FAILED_ARGUMENT = """
@zray.remote
def fail(text):
    raise KeyError(text)

counter = create(sys.argv[1])
for after in (0, 60):
    failed = counter.add.options(after=after).remote(fail.remote("was read"))
    zray.get(counter.add.options(after=1.5).remote())  # Dropped errors are logged meanwhile.
    try:
        zray.get(failed, timeout=20)
    except KeyError:
        print("raised")
zray.wait([counter.add.options(after=60).remote(fail.remote("was dropped"))], timeout=20)
"""


@pytest.mark.parametrize("kind", ["single", "key"])
def test_the_failed_argument_of_a_delayed_call_is_reported_only_if_unread(place, kind):
    out, err = run(place, FAILED_ARGUMENT, kind)
    assert out.split() == ["raised"] * 2
    assert "was read" not in err
    assert "was dropped" in err


PIPELINED = """
def count_checkpoints():
    from zray.actors.recovery.checkpointer import Checkpointer
    write, sys.checkpoints = Checkpointer._write, []
    Checkpointer._write = lambda *arguments: sys.checkpoints.append(1) or write(*arguments)

counter = create(sys.argv[1])
inside(counter, count_checkpoints)
counter.block.remote(os.path.abspath("gate"))
for _ in range(300):
    zray.cancel(counter.tick.options(after=100).remote())
open("gate", "w").close()
print(inside(counter, lambda: len(sys.checkpoints)))
"""


@pytest.mark.parametrize("kind", ["single", "key"])
def test_pipelined_timers_share_their_checkpoints(place, kind):
    assert int(run(place, PIPELINED, kind)[0]) < 200
