"""Tests that a reader who leaves or stalls cannot block the actor of its stream."""

import asyncio
import contextlib
import itertools
import math
import os
import signal
import time

import pytest

import zray
from tests.waiting import wait_until
from zray.exceptions import GetTimeoutError, StreamStalledError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


class Plain:
    closed = 0

    def slow(self):
        """Stays within the backlog for a minute, so backpressure cannot be what stops it."""
        try:
            for each in itertools.count():
                yield each
                time.sleep(0.01 if each < 3 else 1)
        finally:
            self.closed += 1

    @zray.method(stall_timeout=0.5)
    def fast(self):
        yield from itertools.count()

    @zray.method(stall_timeout=3)
    def patient(self):
        yield from itertools.count()

    @zray.method(stall_timeout=math.inf)
    def unlimited(self):
        yield from itertools.count()

    def count_closed(self):
        return self.closed


class Async(Plain):
    async def slow(self):
        try:
            for each in itertools.count():
                yield each
                await asyncio.sleep(0.01 if each < 3 else 1)
        finally:
            self.closed += 1


KINDS = {
    "plain": (Plain, {}),
    "shared": (Plain, {"isolation": "shared"}),
    "state": (Plain, {"recovery": "state"}),
    "async": (Async, {"max_concurrency": 1}),
}


def create(kind):
    cls, options = KINDS[kind]
    return zray.remote(cls).options(num_cpus=0, **options).remote()


async def cancel_reader(actor):
    started = asyncio.Event()

    async def read():
        async for _ref in actor.slow.remote():
            started.set()

    task = asyncio.create_task(read())
    await started.wait()
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
    return task  # A web server keeps it too.


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("how", ["cancel", "close", "drop", "cancel the reader", "kill the reader"])
def test_a_stream_ends_at_its_next_yield_if_its_reader_leaves(kind, how):
    @zray.remote(num_cpus=0)
    class Reader:
        def start(self, actor):
            self.stream = actor.slow.remote()
            return zray.get(next(self.stream))

    actor = create(kind)
    if how == "cancel the reader":
        _task = asyncio.run(cancel_reader(actor))
    elif how == "kill the reader":
        reader = Reader.remote()
        zray.get(reader.start.remote(actor))
        zray.kill(reader)
    else:
        stream = actor.slow.remote()
        assert zray.get(next(stream)) == 0
        if how == "cancel":
            zray.cancel(stream)
        elif how == "close":
            stream.close()
        else:
            del stream
    wait_until(lambda: zray.get(actor.count_closed.remote(), timeout=15) == 1)


@pytest.mark.parametrize("kind", KINDS)
def test_a_stalled_stream_fails_after_its_sent_items_once_another_call_waits(kind):
    actor = create(kind)
    stream = actor.fast.remote()
    items = [zray.get(next(stream))]
    assert zray.get(actor.count_closed.remote(), timeout=15) == 0
    with pytest.raises(StreamStalledError, match="stall_timeout"):
        items.extend(map(zray.get, stream))
    assert items == [*range(len(items))]
    assert len(items) >= 64


def test_many_streams_of_a_stopped_process_do_not_stop_an_async_actor():
    @zray.remote(num_cpus=0)
    class Source:
        def __init__(self):
            self.sent, self.gate = 0, asyncio.Event()

        async def items(self):
            await self.gate.wait()
            for _ in range(100):
                self.sent += 1
                yield bytes(60_000)

        async def rest(self):
            """Let the streams run, and return once all of them wait."""
            self.gate.set()
            before = -1
            while before != (before := self.sent):
                await asyncio.sleep(0.2)

        async def ping(self):
            return "pong"

    @zray.remote(num_cpus=0)
    class Reader:
        def start(self, source):
            self.streams = [source.items.remote() for _ in range(40)]
            zray.get(source.ping.remote())
            return os.getpid()

        def finish(self):
            return sum(1 for stream in self.streams for _ref in stream)

    source, reader = Source.remote(), Reader.remote()
    pid = zray.get(reader.start.remote(source))
    os.kill(pid, signal.SIGSTOP)
    try:
        zray.get(source.rest.remote(), timeout=30)
        assert zray.get(source.ping.remote(), timeout=30) == "pong"
    finally:
        os.kill(pid, signal.SIGCONT)
    assert zray.get(reader.finish.remote(), timeout=60) == 4000


def test_a_stream_that_holds_up_no_call_may_pause():
    alone, blocked = create("plain"), create("plain")
    paused, stalled = alone.fast.remote(), blocked.patient.remote()
    zray.get([next(paused), next(stalled)])
    zray.get(blocked.count_closed.remote(), timeout=30)  # This takes six of the other's timeouts.
    assert [*map(zray.get, itertools.islice(paused, 200))] == [*range(1, 201)]


def test_a_slow_reader_is_not_stalled():
    actor = create("plain")
    stream = actor.patient.remote()
    waiting = actor.count_closed.remote()
    for expected in range(20):
        assert zray.get(next(stream)) == expected
        assert not zray.wait([waiting], timeout=0.25)[0]
    stream.close()
    assert zray.get(waiting, timeout=15) == 0


def test_an_infinite_stall_timeout_keeps_the_stream():
    actor = create("plain")
    stream = actor.unlimited.remote()
    with pytest.raises(GetTimeoutError):
        zray.get(actor.count_closed.remote(), timeout=1.5)
    assert [*map(zray.get, itertools.islice(stream, 200))] == [*range(200)]
