"""The operations of the long-lived driver. Each checks its results and cleans up."""

import asyncio
import os
import tempfile
import time
from pathlib import Path

import numpy
import pytest

import zray
from tests.soak.service import DURABLE, Service
from zray import errors
from zray.util import collective, kv, state
from zray.util.placement_group import placement_group, remove_placement_group
from zray.util.queue import Queue
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

OPERATIONS = {}
"""Each function takes the service and the round's number, and returns its count of operations."""


def operation(function):
    OPERATIONS[function.__name__.replace("_", " ")] = function
    return function


def on(node):
    return {"resources": {f"node{node % 3}": 0.01}}


@zray.remote
def echo(value):
    return value


@zray.remote
def total_length(*values):
    return sum(map(len, zray.get([echo.remote(each) for each in values])))


@zray.remote
def count_up(count):
    yield from range(count)


@zray.remote(max_retries=0)
def fail():
    raise KeyError("expected")


@zray.remote
def sleep():
    print("sleeping")
    time.sleep(60)


@zray.remote(num_cpus=0)
class Counter:
    count = 0

    def add(self, *_ignored):
        self.count += 1
        return self.count

    def crash(self):
        os._exit(1)

    def reduce(self, name, rank):
        collective.init_collective_group(2, rank, group_name=name)
        array = numpy.ones(1000)
        collective.allreduce(array, group_name=name)
        collective.destroy_collective_group(name)
        return array[0]


@zray.remote(num_cpus=0)
class AsyncCounter:
    async def echo(self, value):
        await asyncio.sleep(0)
        return value


@operation
def busy_loop_without_zray(_service, _round_number):
    """Shows whether the machine's other load has changed."""
    return bool(sum(range(3_000_000)))


# -- tasks and objects -----------------------------------------------------------------------------


@operation
def task(_service, round_number):
    refs = [echo.options(**on(number)).remote(round_number) for number in range(300)]
    assert zray.get(refs) == [round_number] * 300
    return 300


@operation
def nested_task(_service, _round_number):
    """Also fills the lineage log of every node within the warm-up."""
    parents = [total_length.options(**on(number)) for number in range(6)]
    assert zray.get([each.remote(*[bytes(2000)] * 3) for each in parents]) == [6000] * 6
    return 6


@operation
def map_item(_service, _round_number):
    assert zray.get(echo.map(range(500))) == [*range(500)]
    return 500


@operation
def generator_item(_service, round_number):
    assert [*map(zray.get, count_up.options(**on(round_number)).remote(50))] == [*range(50)]
    return 50


@operation
def failed_task(_service, round_number):
    for number in range(5):
        with pytest.raises(KeyError):
            zray.get(fail.options(**on(round_number + number)).remote())
    return 5


@operation
def cancelled_task(_service, round_number):
    ref = sleep.options(**on(round_number)).remote()
    zray.wait([ref], timeout=0.02)
    zray.cancel(ref, force=round_number % 2 == 0)
    with pytest.raises((errors.TaskCancelledError, errors.WorkerCrashedError)):
        zray.get(ref)
    return 1


@operation
def array_between_nodes(_service, _round_number):
    for number in range(3):
        there = echo.options(**on(number)).remote(zray.put(numpy.full(250_000, number)))
        assert zray.get(echo.options(**on(number + 1)).remote(there))[-1] == number
    return 3


@operation
def new_closure(_service, _round_number):
    for number in range(10):
        payload = os.urandom(50_000)
        function = zray.remote(**on(number))(lambda payload=payload: payload[:8])
        assert zray.get(function.remote()) == payload[:8]
    return 10


@operation
def new_class(service, round_number):
    for number in range(10):

        class Note:
            value = (round_number, number)

        echoed = echo.options(**on(number)).remote(Note())
        service.added += 1
        assert zray.get(service.ledger.add.remote(Note())) == service.added
        assert zray.get(echoed).value == (round_number, number)
    return 10


@operation
def new_options(_service, round_number):
    amounts = range(round_number * 20 + 1, round_number * 20 + 21)
    assert zray.get([echo.options(memory=each).remote(each) for each in amounts]) == [*amounts]
    return 20


@operation
def new_environment(_service, round_number):
    def read():
        return os.environ["ROUND"], Path("data").read_text()[:20]

    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "data").write_text(text := os.urandom(200_000).hex())
        runtime_env = {"env_vars": {"ROUND": str(round_number)}, "working_dir": folder}
        function = zray.remote(runtime_env=runtime_env, max_calls=1, **on(round_number))(read)
        assert zray.get(function.remote()) == (str(round_number), text[:20])
    return 1


@operation
def placement_group_with_task(_service, _round_number):
    group = placement_group([{"CPU": 0.1}] * 2, strategy="STRICT_SPREAD")
    strategy = PlacementGroupSchedulingStrategy(group, 1)
    assert zray.get(echo.options(num_cpus=0.1, scheduling_strategy=strategy).remote(1)) == 1
    remove_placement_group(group)
    return 1


# -- actors ----------------------------------------------------------------------------------------


@operation
def actor(_service, round_number):
    counter = Counter.options(name=f"counter-{round_number}", **on(round_number)).remote()
    assert zray.get([counter.add.remote() for _ in range(20)])[-1] == 20
    ended = zray.watch(counter)
    zray.kill(counter)
    zray.get(ended)
    return 1


@operation
def async_actor(_service, round_number):
    counter = AsyncCounter.options(**on(round_number + 1)).remote()
    assert zray.get([counter.echo.remote(each) for each in range(20)]) == [*range(20)]
    return 1


@operation
def shared_actor(_service, _round_number):
    shared = Counter.options(isolation="shared")
    assert zray.get([shared.remote().add.remote() for _ in range(20)]) == [1] * 20
    return 20


@operation
def restart_and_upgrade(_service, round_number):
    counter = Counter.options(recovery="replay", max_restarts=1, **on(round_number + 2)).remote()
    zray.get(counter.add.remote())
    zray.kill(counter, no_restart=False)
    assert zray.get(counter.add.remote()) == 2
    zray.upgrade(counter, Counter)
    assert zray.get(counter.add.remote()) == 3
    return 1


@operation
def durable_actor(_service, round_number):
    options = DURABLE | on(round_number) | {"recovery": "state", "lifetime": "detached"}
    counter = Counter.options(name=f"session-{round_number}", **options).remote()
    assert zray.get(counter.add.remote([zray.put(numpy.ones(50_000))])) == 1
    zray.kill(counter, delete_state=True)
    return 1


@operation
def collective_group(_service, round_number):
    ranks = [Counter.options(**on(round_number + rank)).remote() for rank in range(2)]
    name = f"group-{round_number}"
    assert zray.get([each.reduce.remote(name, at) for at, each in enumerate(ranks)]) == [2, 2]
    return 1


@operation
def queue_item(_service, _round_number):
    queue = Queue(actor_options={"num_cpus": 0})
    for number in range(10):
        queue.put(number)
    assert [queue.get() for _ in range(10)] == [*range(10)]
    queue.shutdown()
    return 10


# -- the service -----------------------------------------------------------------------------------


@zray.remote(max_calls=1)
def add_from_new_process(ledger):
    class Note:
        pass

    Note.pid = os.getpid()
    return zray.get(ledger.add.remote(Note()))


@operation
def durable_call(service: Service, _round_number):
    service.added += 50
    assert zray.get([service.ledger.add.remote() for _ in range(50)])[-1] == service.added
    return 50


@operation
def new_caller(service, _round_number):
    zray.get([add_from_new_process.options(**on(n)).remote(service.ledger) for n in range(3)])
    service.added += 3
    return 3


@operation
def timer(service, _round_number):
    cancelled = [service.ledger.add.options(after=3600).remote() for _ in range(10)]
    for ref in cancelled:
        zray.cancel(ref)
    service.added += 1
    zray.get(service.ledger.add.options(after=0.01).remote())
    return 11


@operation
def transfer_between_keys(service, round_number):
    accounts = [service.accounts[number] for number in range(10)]
    credits = [each.pay.remote(accounts[round_number % 10]) for each in accounts * 2]
    zray.get(zray.get(credits))
    return 20


@operation
def new_key(service, round_number):
    keys = [f"guest-{round_number}-{number}" for number in range(10)]
    zray.get([service.accounts[key].expire_later.remote() for key in keys])
    assert all(service.accounts.delete(key) for key in keys)
    return 10


@operation
def group_call(service, _round_number):
    assert zray.get([service.models.any.predict.remote(each) for each in range(50)])[-1] == 98
    return 50


@operation
def topic_message(service, round_number):
    service.events.subscribe(service.ledger.on_event, prefix=f"{round_number}/")
    for number in range(20):
        service.events.publish(f"{round_number}/{number}", number)
    service.events.flush()
    service.events.unsubscribe(service.ledger.on_event, prefix=f"{round_number}/")
    return 20


@operation
def kv_entry(_service, round_number):
    for number in range(10):
        key = f"{round_number}/{number}"
        kv.put(key, b"value")
        assert kv.get(key) == b"value"
        kv.delete(key)
    return 10


@operation
def state_query(_service, _round_number):
    assert state.list_actors(filters=[("state", "=", "ALIVE")])
    assert len([row for row in zray.nodes() if row["Alive"]]) >= 3
    return 2
