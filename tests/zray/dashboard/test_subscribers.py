"""Tests how the dashboard polls the node for its subscribers, with a fake source."""

import asyncio
import json
import threading

import pytest

from zray import errors
from zray.dashboard import subscribers
from zray.dashboard.subscribers import Subscribers

LIMIT_S = 10


class Source:
    """An empty fake node that can stall or fail."""

    def __init__(self):
        self.looks = self.closed = 0
        self.goes_on = threading.Event()
        self.goes_on.set()
        self.error = None

    def poll(self):
        self.looks += 1
        self.goes_on.wait(LIMIT_S)
        if self.error is not None:
            raise self.error
        empty = {"rows": [], "is_truncated": False}
        return {
            "status": {
                "nodes": [],
                "devices": [],
                "status_of": {},
                "problems": [f"look {self.looks}"],
            },
            "events": {"by_node": {}, "left_out": 0},
            "live": {"counts": [], "oldest": []},
            **{"actor_counts": [], "error_counts": []},
            **dict.fromkeys(("functions", "errors", "running"), empty),
            "workers": {**empty, "count": 0},
            **dict.fromkeys(("actors", "objects"), empty),
            "jobs": [],
            "shards": {"rows": [], "missing": {}},
            "groups": {"rows": [], "is_truncated": False},
        }

    def explain(self, _identity):
        raise AssertionError("no message is queued")

    def close(self):
        self.closed += 1


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch):
    monkeypatch.setattr(subscribers, "ROUND_S", 0.001)


def read(event):
    assert event.startswith(b"data: ")
    assert event.endswith(b"\n\n")
    return json.loads(event[6:])


def within_limit(story):
    asyncio.run(asyncio.wait_for(story(), LIMIT_S))


def test_the_node_is_not_polled_without_subscribers():
    source = Source()

    async def story():
        seen = Subscribers(source)
        assert source.looks == 0
        messages = seen.messages()
        first, second = read(await anext(messages)), read(await anext(messages))
        assert "all_spans" in first, "a new subscriber gets the full state"
        assert "functions" in first
        assert "functions" not in second, "the table has not changed"
        assert second["problems"] != first["problems"]
        await messages.aclose()
        while not source.closed:
            await asyncio.sleep(0)
        asked = source.looks
        for _turn in range(100):
            await asyncio.sleep(0)
        assert source.looks == asked
        again = seen.messages()
        assert "all_spans" in read(await anext(again)), "the stream restarts with the full state"
        await again.aclose()

    within_limit(story)


def test_subscribers_are_disconnected_at_shutdown():
    async def story():
        seen = Subscribers(Source())
        quick, slow = seen.messages(), seen.messages()
        await asyncio.gather(anext(quick), anext(slow))
        for _message in range(10):
            await anext(quick)
        seen.end()
        assert len([message async for message in quick]) <= 4
        assert len([message async for message in slow]) == 3, (
            "the last message is dropped to make space for the end marker"
        )

    within_limit(story)


@pytest.mark.reaches("dashboard.subscribers._QUEUE_LEN")
def test_subscribers_share_one_poll_and_a_slow_one_is_resynchronized():
    source = Source()

    async def story():
        seen = Subscribers(source)
        quick, slow = seen.messages(), seen.messages()
        await asyncio.gather(anext(quick), anext(slow))
        before = source.looks
        for _message in range(10):
            await anext(quick)
        assert source.looks - before <= 11, "both subscribers share one poll"
        kinds = ["all_spans" in read(await anext(slow)) for _message in range(6)]
        assert kinds == [False] * 4 + [True, False], (
            "four messages were buffered before the subscriber fell behind"
        )
        await quick.aclose()
        await slow.aclose()

    within_limit(story)


def test_a_stalled_or_dead_node_is_reported_until_it_answers(monkeypatch):
    monkeypatch.setattr(subscribers, "SILENT_S", 0.01)
    source = Source()

    async def story():
        messages = Subscribers(source).messages()
        await anext(messages)
        source.goes_on.clear()
        while "lost" not in (message := read(await anext(messages))):
            pass
        assert "has not answered" in message["lost"]
        monkeypatch.setattr(subscribers, "SILENT_S", LIMIT_S)  # A slow thread is no further stall.
        source.goes_on.set()
        while "lost" in read(await anext(messages)):
            pass
        source.error = errors.NodeDiedError("it has ended")
        while "lost" not in (message := read(await anext(messages))):
            pass
        assert message["lost"] == "it has ended"
        source.error = None
        while "lost" in read(await anext(messages)):
            pass
        await messages.aclose()

    within_limit(story)


def test_polling_resumes_soon_after_a_long_stall(monkeypatch):
    monkeypatch.setattr(
        subscribers, "_DUTY_CYCLE_MAX", 1e-9
    )  # As if the stall had lasted for days.
    monkeypatch.setattr(subscribers, "PAUSE_S_MAX", 0.001)

    async def story():
        messages = Subscribers(Source()).messages()
        for _round in range(3):
            await anext(messages)
        await messages.aclose()

    within_limit(story)


@pytest.mark.reaches("dashboard.subscribers.VIEWERS_MAX", 1)
def test_a_dashboard_is_full_until_a_browser_leaves():
    async def story():
        seen = Subscribers(Source())
        messages = seen.messages()
        await anext(messages)
        assert seen.is_full
        await messages.aclose()
        assert not seen.is_full

    within_limit(story)
