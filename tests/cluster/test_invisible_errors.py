"""Tests that errors which no reference carries reach a log and the node's list of errors."""

import asyncio
import os
import uuid

import pytest

import zray
from tests.printed import printed
from tests.waiting import wait_until
from zray.util import state

POLICY = zray.RestartPolicy(on=(ConnectionError,), backoff=(0.01, 0.01))
CREATOR = """
import asyncio, logging, sys, zray

logging.basicConfig(format="%(name)s %(levelname)s %(message)s")

@zray.remote(num_cpus=0, lifetime="detached", name="sink")
class Sink:
    def take(self, key, value): raise ValueError(value)
    def tick(self): raise KeyError("from a timer")
    def ready(self): pass

options = {"errors_to_driver": False} if sys.argv[1] == "quiet" else {}
start = zray.init if sys.argv[1] == "quiet" else zray.embed
with start(namespace="errors", **options) as session:
    sink, topic = Sink.remote(), zray.topic("events")
    topic.subscribe(sink.take)
    topic.publish("", "from a subscriber")
    timer = sink.tick.options(after=0.01).remote()
    while not zray.wait([timer], timeout=0.01)[0]:
        if sys.argv[1] == "embed":
            session.process()
    zray.kill(sink)
    for each in range(7):
        zray.wait([sink.ready.remote()], timeout=30)
"""


def listed(text):
    return [row for row in state.list_errors(detail=True) if text in str(row)]


@pytest.mark.parametrize("kind", ["embed", "quiet"])
def test_errors_of_subscribers_and_dead_actors_are_logged_and_listed(place, kind):
    place.start()
    _out, err = place.launch(CREATOR, kind).communicate(timeout=60)
    with zray.init(str(place.node)):
        wait_until(lambda: listed("from a subscriber") and listed("from a timer"))
        wait_until(lambda: sum(row["count"] for row in listed("ActorDiedError")) == 7)
    if kind == "quiet":
        assert err == ""
    log = (place.node / "node.log").read_text() if kind == "quiet" else err
    assert "ValueError: from a subscriber" in log
    assert "KeyError: 'from a timer'" in log
    assert "is dead" in log
    assert kind == "quiet" or err.startswith("zray ERROR")


class Feed:
    def __init__(self, key=None):
        self.birth = uuid.uuid4()

    def __getstate__(self):
        return {"birth": self.birth}

    async def start(self, error):
        async def receive():
            await asyncio.sleep(0)
            raise error

        self.task = asyncio.create_task(receive())

    async def handle(self, error):
        await self.start(error)
        await asyncio.sleep(0.2)  # The task has failed meanwhile.
        with pytest.raises(type(error)):
            await self.task

    async def identity(self):
        return os.getpid(), id(self), self.birth, zray.fencing_token()


KINDS = {
    "async": {},
    "shared": {"isolation": "shared"},
    "groups": {"concurrency_groups": {"io": 2}},
    "state": {"recovery": "state"},
}


@pytest.mark.parametrize("kind", KINDS)
def test_a_failed_background_task_is_reported_and_restarts_its_actor_by_the_policy(own_node, kind):
    feed = zray.remote(Feed).options(restart_policy=POLICY, **KINDS[kind]).remote()
    first = zray.get(feed.identity.remote())
    with printed() as output:
        zray.get(feed.start.remote(KeyError("not in the policy")))
        wait_until(lambda: listed("not in the policy"))
        wait_until(lambda: "KeyError: 'not in the policy'" in output())
    assert "background task Feed.start.<locals>.receive" in output()
    assert zray.get(feed.identity.remote()) == first

    zray.get(feed.start.remote(ConnectionError("the feed has closed")))
    identity = feed.identity.options(max_task_retries=1)
    wait_until(lambda: zray.get(identity.remote())[-1] == 2)
    wait_until(lambda: listed("the feed has closed"))


@pytest.mark.parametrize("how", ["gather", "nested gather", "task group"])
def test_a_failure_inside_a_group_of_background_tasks_restarts_the_actor(own_node, how):
    class Group(Feed):
        async def receive(self):
            raise ConnectionError("inside a group")

        async def in_group(self):
            async with asyncio.TaskGroup() as group:
                group.create_task(self.receive())

        async def start(self):
            if how == "task group":
                self.task = asyncio.create_task(self.in_group())
            else:
                inner = self.receive() if how == "gather" else asyncio.gather(self.receive())
                self.task = asyncio.gather(asyncio.Event().wait(), inner)

        async def handle(self):
            await asyncio.gather(self.receive(), return_exceptions=True)
            with pytest.raises(ConnectionError):
                await asyncio.gather(self.receive(), self.receive())
            await asyncio.sleep(0.2)

    feed = zray.remote(Group).options(restart_policy=POLICY).remote()
    zray.get(feed.handle.remote())
    assert (zray.get(feed.identity.remote())[-1], listed("inside a group")) == (1, [])
    zray.get(feed.start.remote())
    identity = feed.identity.options(max_task_retries=1)
    wait_until(lambda: zray.get(identity.remote())[-1] == 2)
    assert wait_until(lambda: listed("inside a group"))[0]["type"] == "ConnectionError"


def test_an_exception_that_the_creator_awaits_later_is_not_reported(own_node):
    feed = zray.remote(Feed).options(restart_policy=POLICY).remote()
    first = zray.get(feed.identity.remote())
    zray.get(feed.handle.remote(ConnectionError("handled")))
    zray.get(feed.start.remote(KeyError("a later one")))
    wait_until(lambda: listed("a later one"))
    assert not listed("ConnectionError")
    assert zray.get(feed.identity.remote()) == first


def test_an_actor_that_ends_reports_the_exception_that_it_could_have_awaited(own_node):
    feed = zray.remote(Feed).remote()
    zray.get(feed.start.remote(KeyError("just before the end")))
    zray.upgrade(feed, Feed)
    wait_until(lambda: listed("just before the end"))


def test_a_task_that_fails_because_an_upgrade_stops_it_causes_no_crash(own_node):
    class Receiver:
        def __init__(self):
            self.count = 0

        async def __zray_start__(self):
            self.closed = asyncio.get_running_loop().create_future()
            self.task = asyncio.create_task(self.receive())

        async def receive(self):
            await self.closed

        async def __zray_stop__(self):
            self.closed.set_exception(ConnectionError("the socket was closed"))
            await asyncio.sleep(0.3)

        async def add(self):
            self.count += 1
            return self.count

    receiver = zray.remote(Receiver).options(restart_policy=POLICY).remote()
    zray.get(receiver.add.remote())
    zray.upgrade(receiver, Receiver)
    assert zray.get(receiver.add.remote()) == 2


def test_a_restart_in_a_shared_worker_cancels_the_other_tasks_of_the_actor(own_node, tmp_path):
    class Listener(Feed):
        async def listen(self):
            self.listener = asyncio.create_task(self.wait())

        async def wait(self):
            try:
                await asyncio.Event().wait()
            finally:
                (tmp_path / "cancelled").touch()

    feed = zray.remote(Listener).options(restart_policy=POLICY, isolation="shared").remote()
    zray.get([feed.listen.remote(), feed.start.remote(ConnectionError())])
    wait_until((tmp_path / "cancelled").exists)


def test_a_failed_background_task_of_a_key_is_reported(own_node):
    feeds = zray.KeyedActors(Feed, name="feeds", shards=1)
    with printed() as output:
        zray.get(feeds["a"].start.remote(KeyError("of a key")))
        wait_until(lambda: listed("of a key") and "KeyError: 'of a key'" in output())


def test_a_failed_timer_of_a_journaled_actor_is_reported_while_others_wait(own_node):
    class Reminders:
        def start(self):
            me = zray.get_runtime_context().current_actor
            for delay_s in (*[3600] * 20, 0.01):
                me.fail.options(after=delay_s).remote()

        def fail(self):
            raise KeyError("of a timer")

        def ping(self):
            pass

    actor = zray.remote(Reminders).options(recovery="state").remote()
    with printed() as output:
        zray.get(actor.start.remote())
        wait_until(lambda: zray.get(actor.ping.remote()) or "KeyError: 'of a timer'" in output())


def test_a_timer_whose_actor_has_died_is_reported(own_node):
    feed = zray.remote(Feed).remote()
    feed.identity.options(after=3600).remote()
    with printed() as output:
        os.kill(zray.get(feed.identity.remote())[0], 9)
        wait_until(lambda: "unhandled error" in output() and listed("ActorDiedError"))
