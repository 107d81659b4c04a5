"""Tests that an error that is never retrieved is printed once on the driver's stderr."""

import re

import pytest

from tests.cluster.nodes import Place
from tests.house.sources import ROOT

HEAD = """
import asyncio, os, time
import zray
from zray.util.actor_pool import ActorPool
from zray.util import as_completed
from zray.util.multiprocessing import Pool

zray.init(num_cpus=2)

@zray.remote
def fail(after_s=0):
    time.sleep(after_s)
    raise ValueError("nobody asked")

@zray.remote
def echo(value):
    return value

@zray.remote
def items():
    yield from range(100)
    raise ValueError("nobody asked")

@zray.remote
def sleep():
    time.sleep(60)

@zray.remote
class Actor:
    def fail(self, _value=None):
        raise ValueError("nobody asked")

    def sleep(self):
        time.sleep(60)

    def ping(self):
        return 1

@zray.remote
class Unborn:
    def __init__(self):
        raise ValueError("nobody asked")

    def call(self):
        return 1

def asks(call):
    try:
        call()
    except (ValueError, zray.exceptions.ActorDiedError):
        return
    raise AssertionError("it did not raise")
"""
ASKED = """
asks(lambda: zray.get(fail.remote()))
asks(lambda: zray.get([fail.remote() for _ in range(10)]))
asks(lambda: zray.get([fail.remote(), fail.remote(0.3)]))
asks(lambda: zray.get(fail.map([0, 0.3, 0])))
asks(lambda: zray.get(echo.remote(fail.remote())))
asks(lambda: zray.get(echo.map([fail.remote(), 1])))
asks(lambda: zray.get(fail.options(num_returns=3).remote()[1]))
asks(lambda: list(as_completed([fail.remote() for _ in range(5)])))
asks(lambda: list(ActorPool([Actor.remote()]).map(lambda a, v: a.fail.remote(v), range(5))))
asks(fail.remote().future().result)
assert isinstance(fail.remote().future().exception(), ValueError)
unborn = Unborn.remote()
asks(lambda: zray.get([unborn.call.remote() for _ in range(3)][1]))

with Pool(2) as pool:
    asks(lambda: pool.map(int, ["one", "two", "three"]))

async def gather():
    await asyncio.gather(fail.remote(), fail.remote(0.3))

asks(lambda: asyncio.run(gather()))
"""
ON_PURPOSE = """
refs = [sleep.remote(), sleep.remote()]
actor = Actor.remote()
refs.append(actor.sleep.remote())
zray.wait(refs, timeout=0.5)
zray.cancel(refs[0])
zray.cancel(refs[1], force=True)
zray.kill(actor)
zray.wait(refs, num_returns=3)
generator = items.remote()
next(generator)
quits = Actor.remote()
refs.append(quits.__ray_terminate__.remote())
zray.wait(refs[-1:])
del refs, generator
"""
END = f"""
import sys
sys.path.append({str(ROOT)!r})
from tests import probes

while probes.has_pending_calls():
    time.sleep(0.05)
begun = time.monotonic()
while probes.has_actor_references() and time.monotonic() < begun + 3:
    time.sleep(0.05)  # One may be about to fail.
time.sleep(0.5)  # Workers have something to tell, perhaps.
zray.shutdown()
"""


def _stderr(place: Place, text: str, env: dict[str, str] | None = None) -> str:
    child = place.launch(HEAD + text + END, embedded=True, env=env)
    _out, err = child.communicate(timeout=50)
    assert child.returncode == 0, err
    return err


@pytest.mark.parametrize("text", [ASKED, ON_PURPOSE])
def test_retrieved_and_intentional_errors_print_nothing(place: Place, text: str) -> None:
    assert _stderr(place, text) == ""


@pytest.mark.parametrize(
    ("text", "who"),
    [
        ("fail.remote()", "fail"),
        ("ref = fail.remote()", "fail"),
        ("fail.map(range(1))", "fail"),
        ("future = fail.remote().future()", "fail"),
        ("zray.wait([fail.remote()])", "fail"),
        ("asks(lambda: zray.get(echo.remote(1), timeout=-1)); echo.remote(fail.remote())", "fail"),
        ("actor = Actor.remote(); actor.fail.remote()", "Actor.fail"),
        ("actor = Unborn.remote()", "Unborn.__init__"),
        ("Unborn.remote().call.remote()", "Unborn.__init__"),
    ],
)
def test_an_unhandled_error_is_reported_once(place: Place, text: str, who: str) -> None:
    err = _stderr(place, text)
    assert err.count("unhandled error") == 1, err
    assert re.search(rf"{re.escape(who)}.* raised ValueError: nobody asked", err), err
    assert "more like it" not in err
    assert "in fail" in err or "in __init__" in err, "the traceback is missing"


def test_similar_errors_are_aggregated_and_different_ones_are_not(place: Place) -> None:
    others = "actor = Actor.remote(); actor.fail.remote()"
    err = _stderr(place, f"refs = [fail.remote() for _ in range(42)]; del refs; {others}")
    assert err.count("unhandled error") == 2, err
    counted = re.findall(r"… and (\d+) more like it", err)
    assert sum(map(int, counted)) == 41, err


def test_a_worker_reports_the_unhandled_errors_of_its_task(place: Place) -> None:
    text = """
    @zray.remote
    def parent():
        zray.wait([fail.remote()])

    zray.get(parent.remote())
    """
    err = _stderr(place, text.replace("\n    ", "\n"))
    assert err.count("unhandled error: fail") == 1, err


def test_error_reporting_can_be_turned_off(place: Place) -> None:
    assert _stderr(place, "fail.remote()", {"ZRAY_ERRORS_TO_DRIVER": "0"}) == ""


def test_a_wait_for_resources_held_by_actors_is_reported_once(place: Place) -> None:
    text = """
    from zray.util import placement_group

    actors = [Actor.options(num_cpus=1).remote() for _ in range(2)]
    zray.get([actor.ping.remote() for actor in actors])
    refs = [echo.remote(1) for _ in range(3)]
    third = Actor.options(num_cpus=1).remote()
    group = placement_group([{"CPU": 2}])
    never = placement_group([{"CPU": 100}])
    time.sleep(5)
    actors.clear()
    del third
    """
    err = _stderr(place, text.replace("\n    ", "\n"))
    assert err.count("can't begin") == 3, err
    assert "task echo and 2 more like it can't begin: it needs 1 CPU" in err
    assert "actor Actor can't begin" in err
    assert "zray.kill" in err
    assert err.count("waits for nodes that are not there") == 1, err


def test_the_process_that_waits_for_a_returned_ref_reports_its_unhandled_error(place: Place):
    text = """
    @zray.remote
    def parent():
        return [fail.remote(), fail.remote()]

    dropped, asked = zray.get(parent.remote())
    zray.wait([dropped, asked], num_returns=2)
    asks(lambda: zray.get(asked))
    del dropped, asked
    """
    err = _stderr(place, text.replace("\n    ", "\n"))
    assert err.count("unhandled error: fail") == 1, err
    assert "more like it" not in err
