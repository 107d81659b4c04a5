"""publish() raises at the limit of a subscriber with a journal, unless that may lose messages."""

import os
import signal

import pytest

import zray
from tests.waiting import wait_until
from zray.exceptions import PendingCallsLimitError

LARGE = bytes(30 << 20)
"""A backlog has room for two of these."""


def get(refs):
    return zray.get(refs, timeout=60)


class Counter:
    def __init__(self, _key=None):
        self.keys = []

    def on_message(self, key, _value):
        self.keys.append(key)

    def read(self):
        return self.keys

    def wait_for(self, path):
        wait_until(path.exists, 60)


@pytest.fixture
def ticks(node, request):
    return zray.topic(request.node.name)


@pytest.fixture
def gate(tmp_path):
    yield (path := tmp_path / "gate")
    path.touch()


def busy(gate, **options):
    counter = zray.remote(Counter).options(num_cpus=0, **options).remote()
    get(counter.read.remote())
    counter.wait_for.remote(gate)
    return counter


def test_a_refused_message_reaches_no_subscriber_and_can_be_published_again(ticks, gate):
    plain, lossy, journaled = busy(gate), busy(gate), busy(gate, recovery="state")
    ticks.subscribe(plain.on_message, prefix="c")
    ticks.subscribe(lossy.on_message, backlog=2)
    ticks.subscribe(journaled.on_message)
    ticks.publish("a", LARGE)
    ticks.publish("b", LARGE)
    with pytest.raises(PendingCallsLimitError, match=r"2 messages behind.*backlog=50000"):
        ticks.publish("c", LARGE)
    gate.touch()
    assert ticks.flush(60)
    ticks.publish("c", LARGE)
    assert get([each.read.remote() for each in (plain, lossy, journaled)]) == [
        ["c"],
        [*"abc"],
        [*"abc"],
    ]
    assert ticks.dropped == 0


@pytest.mark.parametrize("kind", ["actor", "key"])
@pytest.mark.parametrize("backlog", [None, 2, 50_000])
def test_only_an_explicit_backlog_lets_a_journaled_subscriber_lose(ticks, gate, kind, backlog):
    if kind == "actor":
        counter = busy(gate, recovery="state")
    else:
        counter = zray.KeyedActors(Counter, name=ticks.name, shards=1, num_cpus=0)["ann"]
    ticks.subscribe(counter.on_message, backlog=backlog)
    counter.wait_for.remote(gate)
    ticks.publish("a", LARGE)
    ticks.publish("b", LARGE)
    try:
        ticks.publish("c", LARGE)
    except PendingCallsLimitError:
        assert backlog is None
    assert ticks.dropped == (backlog is not None)
    gate.touch()
    assert get(counter.read.remote()) == [*"ab"]


def test_the_max_pending_calls_of_a_journaled_subscriber_refuses_too(ticks, gate):
    counter = busy(gate, recovery="state", max_pending_calls=2)
    ticks.subscribe(counter.on_message)
    ticks.publish("a", 0)
    with pytest.raises(PendingCallsLimitError, match="max_pending_calls is 2"):
        ticks.publish("b", 0)
    assert ticks.dropped == 0


class Source:
    def __init__(self, _key=None):
        self.refused = []

    def send(self, topic, gate):
        for key in "abc":
            try:
                topic.publish(key, bytes(30 << 20))
            except PendingCallsLimitError:
                self.refused.append(key)
                gate.touch()
                topic.flush(60)
                topic.publish(key, None)
        if not (marker := gate.with_name("crashed")).exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return self.refused


@pytest.mark.parametrize("kind", ["replay", "state", "key"])
def test_a_repeat_of_a_journaled_publisher_gets_the_same_refusal(ticks, gate, kind):
    counter = busy(gate, recovery="state")
    ticks.subscribe(counter.on_message)
    if kind == "key":
        source = zray.KeyedActors(Source, name=ticks.name, shards=1, num_cpus=0)["ann"]
    else:
        source = zray.remote(Source).options(num_cpus=0, recovery=kind).remote()
    assert get(source.send.remote(ticks, gate)) == ["c"]
    wait_until(lambda: get(counter.read.remote()) == [*"abc"], 60)


CANNOT_RAISE = """
import os, select, sys, time, zray

@zray.remote(recovery="state")
class Counter:
    def on_message(self, key, value):
        time.sleep(60)

class Interrupting:
    def __reduce__(self):  # A signal handler or a finalizer may run at this point too.
        ticks.publish("", bytes(30 << 20))
        return int, ()

if sys.argv[1] == "embedded":
    embedded = zray.embed()
ticks, counter = zray.topic("ticks"), Counter.remote()
ticks.subscribe(counter.on_message)
for _ in range(3):
    ticks.publish("", bytes(30 << 20) if sys.argv[1] == "embedded" else Interrupting())
    ticks.publish("", None)
    while sys.argv[1] == "embedded" and select.select([embedded], [], [], 0.1)[0]:
        embedded.process()
print(ticks.dropped)
zray.kill(counter)
"""


@pytest.mark.parametrize("kind", ["embedded", "interrupting"])
def test_a_publisher_that_cannot_handle_the_error_drops_and_counts(place, kind):
    place.start()
    out, err = place.launch(CANNOT_RAISE, kind).communicate(timeout=90)
    assert out == "1\n", err
    assert "messages behind" in err
