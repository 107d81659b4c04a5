"""Tests subscriptions with conflate=True."""

import asyncio
import os

import msgpack
import numpy as np
import pytest

import zray
from tests.waiting import wait_until
from zray.util import kv


def get(refs):
    return zray.get(refs, timeout=60)


class Display:
    """Shows values once a file exists."""

    def __init__(self, gate=None):
        self.gate, self.shown = gate, []

    def show(self, key, value):
        wait_until(lambda: self.gate is None or os.path.exists(self.gate), 60)
        self.shown.append((key, value if np.isscalar(value) else int(value[0])))

    def read(self):
        return self.shown


class AsyncDisplay(Display):
    async def show(self, key, value):
        while not os.path.exists(self.gate):
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.1 if value == 0 else 0)
        self.shown.append((key, value))


@zray.remote(num_cpus=0)
class Source:
    def send(self, topic, values):
        for value in values:
            topic.publish("key", value)

    def flush(self, topic):
        return topic.flush(60)


@pytest.fixture
def ticks(node, request):
    return zray.topic(request.node.name)


@pytest.fixture
def gate(tmp_path):
    return tmp_path / "gate"


def new_display(gate, kind=Display, **options):
    return zray.remote(num_cpus=0, **options)(kind).remote(gate)


@pytest.mark.parametrize("kind", ["plain", "async", "replay", "keyed"])
def test_a_slow_subscriber_gets_the_first_and_the_newest_value_of_each_key(ticks, gate, kind):
    if kind == "keyed":
        displays = zray.KeyedActors(
            type("Keyed", (Display,), {"__init__": keyed_init(gate)}), name="displays", shards=1
        )
        display = displays["a"]
    else:
        options = {"recovery": "replay"} if kind == "replay" else {}
        display = new_display(gate, AsyncDisplay if kind == "async" else Display, **options)
    everything = new_display(None)
    ticks.subscribe(display.show, conflate=True)
    ticks.subscribe(everything.show)
    for value in range(100):
        ticks.publish("a", value)
        ticks.publish("b", value)
    assert not ticks.flush(0.01)
    gate.touch()
    # The publisher sends the held values although its program makes no further call of the topic.
    wait_until(lambda: len(get(display.read.remote())) == 4, 30)
    assert ticks.flush(60)
    shown = get(display.read.remote())
    assert [[value for key, value in shown if key == each] for each in "ab"] == [[0, 99]] * 2
    assert (len(get(everything.read.remote())), ticks.dropped) == (200, 0)


def keyed_init(gate):
    return lambda self, *_key: Display.__init__(self, gate)


@pytest.mark.parametrize("options", [{}, {"recovery": "replay"}])
def test_a_held_value_does_not_overwrite_a_newer_one_of_another_publisher(ticks, gate, options):
    display, early = new_display(gate, **options), Source.options(**options).remote()
    ticks.subscribe(display.show, conflate=True)
    get(early.send.remote(ticks, [1, 2, 3]))
    ticks.publish("key", 4)
    gate.touch()
    assert ticks.flush(60)
    assert get(early.flush.remote(ticks))
    assert get(display.read.remote())[-1] == ("key", 4)


def test_held_arrays_are_copies(ticks, gate):
    display, image = new_display(gate), np.zeros(1 << 20, np.uint8)
    ticks.subscribe(display.show, conflate=True)
    for value in range(5):
        for key in "abc":
            image[:] = value
            ticks.publish(key, image)
    image[:] = 99
    gate.touch()
    assert ticks.flush(60)
    assert (dict(get(display.read.remote())), ticks.dropped) == ({"a": 4, "b": 4, "c": 4}, 0)


def test_the_number_of_held_keys_is_bounded(ticks, gate):
    display = new_display(gate)
    ticks.subscribe(display.show, conflate=True, backlog=10)
    for key in range(100):
        ticks.publish(str(key), key)
    gate.touch()
    assert ticks.flush(60)
    assert (len(get(display.read.remote())), ticks.dropped) == (42, 58)


def test_held_values_precede_the_messages_of_a_changed_subscription(ticks, gate):
    display = new_display(gate)
    ticks.subscribe(display.show, conflate=True)
    for value in range(3):
        ticks.publish("key", value)
    ticks.subscribe(display.show)
    ticks.publish("key", 3)
    gate.touch()
    assert ticks.flush(60)
    assert [value for _key, value in get(display.read.remote())] == [0, 2, 3]


def test_a_row_of_release_0_3_subscribes_without_conflation(ticks):
    display, before = new_display(None), set(kv.keys(namespace="zray-topics"))
    ticks.subscribe(display.show, conflate=True)
    (key,) = set(kv.keys(namespace="zray-topics")) - before
    row = msgpack.unpackb(kv.get(key, namespace="zray-topics"))
    kv.put(key, msgpack.packb(row[:4]), namespace="zray-topics")
    for value in range(100):
        ticks.publish("key", value)
    assert len(get(display.read.remote())) == 100
    with pytest.raises(TypeError, match="conflate"):
        ticks.subscribe(display.show, conflate=1)
