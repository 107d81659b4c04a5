"""A durable actor keeps its subscriptions in its directory, so that a new node knows them."""

import threading

import pytest

import zray
from zray.util import kv

pytestmark = pytest.mark.slow


def listener_class():
    class Listener:
        def __init__(self):
            self.keys, self.ballast = [], b""
            self.listen("init")

        def listen(self, prefix):
            zray.topic("news").subscribe(zray.get_runtime_context().current_actor.hear, prefix)

        def listen_in_thread(self, me):
            thread = threading.Thread(target=zray.topic("news").subscribe, args=(me.hear, "thread"))
            thread.start()
            thread.join()

        def listen_through_task(self, me):
            task = zray.remote(lambda: zray.topic("news").subscribe(me.hear, "task"))
            zray.get(task.remote())

        def hear(self, key, _value):
            self.keys.append(key)

        def grow(self):
            self.ballast = bytes(200_000)

        def take(self):
            keys, self.keys = self.keys, []
            return keys

    return zray.remote(Listener)


PREFIXES = ["init", "method", "thread", "task", "driver", "undone", "away"]


def heard(listener):
    zray.get(listener.take.remote())
    for key in PREFIXES:
        zray.topic("news").publish(key, None)
    assert zray.topic("news").flush(30)
    return zray.get(listener.take.remote())


@pytest.mark.parametrize(
    ("namespace", "options"),
    [
        (None, {"recovery": "state"}),
        ("shop", {"recovery": "replay"}),
        (None, {"recovery": "replay", "isolation": "shared"}),
    ],
    ids=str,
)
def test_subscriptions_and_their_ends_reach_later_runs(tmp_path, namespace, options):
    def resume():
        return listener_class().options(name="ear", durable=str(tmp_path), **options).remote()

    with zray.init("local", num_cpus=1, namespace=namespace):
        listener, news = resume(), zray.topic("news")
        zray.get(listener.listen.remote("method"))
        zray.get(listener.listen_in_thread.remote(listener))
        zray.get(listener.listen_through_task.remote(listener))
        for prefix in ("driver", "undone", "away"):
            news.subscribe(listener.hear, prefix)
        assert news.unsubscribe(listener.hear, "undone")
        for _ in range(5):  # The journal drops its early records.
            zray.get(listener.grow.remote())
        zray.kill(listener)
    with zray.init("local", num_cpus=1, namespace=namespace):
        listener = resume()
        zray.topic("news").publish("driver", None)
        assert zray.get(listener.take.remote()) == ["driver"]
        assert heard(listener) == [*PREFIXES[:5], "away"]
        zray.kill(listener)
        assert zray.topic("news").unsubscribe(listener.hear, "away")
        listener = resume()
        assert heard(listener) == PREFIXES[:5]
        assert not kv.keys(namespace="zray-subscription-changes")
    with zray.init("local", num_cpus=1, namespace=namespace):
        listener = resume()
        zray.topic("news").unsubscribe(listener.hear, "init")  # The actor is still starting.
        zray.topic("news").subscribe(listener.hear, "driver")
        assert heard(listener) == PREFIXES[1:5]
        assert zray.topic("news").unsubscribe(listener.hear)
    with zray.init("local", num_cpus=1, namespace=namespace):
        listener = resume()
        assert heard(listener) == []
        zray.topic("news").subscribe(listener.hear, "driver")
        zray.kill(listener, delete_state=True)
        assert heard(resume()) == ["init"]


def test_a_subscription_takes_no_place_among_max_pending_calls(tmp_path):
    options = {"name": "ear", "durable": str(tmp_path), "recovery": "state", "max_pending_calls": 1}
    with zray.init("local", num_cpus=1):
        listener = listener_class().options(**options).remote()
        zray.topic("news").subscribe(listener.hear, "a")
        taken = listener.take.remote()
        zray.topic("news").subscribe(listener.hear, "b")
        assert zray.get(taken) == []


def test_a_start_hook_decides_on_its_own_subscriptions_in_each_run(tmp_path):
    for prefix in ("task", "driver"):

        class Hooked(listener_class().__wrapped__):
            def __zray_start__(self, prefix=prefix):
                self.listen(prefix)

        with zray.init("local", num_cpus=1):
            options = {"name": "ear", "durable": str(tmp_path), "recovery": "state"}
            assert heard(zray.remote(Hooked).options(**options).remote()) == ["init", prefix]
