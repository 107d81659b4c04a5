"""Tests Ray's APIs on remote functions, actor classes and handles, including DAGs."""

import asyncio
import copy
import dataclasses
import functools
import os

import pytest

import zray as ray
from zray.dag import InputNode, MultiOutputNode
from zray.util import ActorPool


@ray.remote
def add(a, b):
    return a + b


@ray.remote
class Counter:
    def __init__(self, value=0):
        self.value = value

    def add(self, more, *, times=1):
        self.value += more * times
        return self.value

    @ray.method(num_returns=2)
    def halves(self, value):
        return value // 2, value - value // 2

    def any(self, *args, **kwargs):
        return len(args) + len(kwargs)

    @staticmethod
    def double(value):
        return 2 * value


def test_ray_metadata_exposes_the_undecorated_class():
    assert Counter.__ray_metadata__.modified_class(2).add(1) == 3


def test_an_actor_creates_actors_of_its_own_class():
    @ray.remote
    class Node:
        def grow(self, depth):
            return 1 + ray.get(Node.remote().grow.remote(depth - 1)) if depth else 0

    assert ray.get(Node.remote().grow.remote(2), timeout=20) == 2


def test_a_graph_of_tasks_runs_when_it_is_executed():
    assert ray.get(add.bind(add.bind(1, 2), 3).execute()) == 6
    with InputNode() as given:
        twice = add.bind(given, given)
        graph = MultiOutputNode([twice, add.bind(twice, 1)])
    assert ray.get(graph.execute(4)) == [8, 9]
    with InputNode() as given:
        graph = add.bind(given[0], given.other)
    assert ray.get(graph.execute(1, other=2)) == 3
    with pytest.raises(TypeError, match="'other'"):
        graph.execute(1, 2)
    with InputNode() as given:
        graph = add.bind(given["one"], given["other"])
    assert ray.get(graph.execute({"one": 1, "other": 2})) == 3, "the input's items are accessible"


def test_a_compiled_graph_runs():
    counter = Counter.remote()
    with InputNode() as given, pytest.warns(UserWarning, match="compiles no"):
        graph = counter.add.bind(given).experimental_compile(enable_asyncio=True)

    async def run():
        return await (await graph.execute_async(2))

    assert ray.get(graph.execute(1)) == 1
    assert asyncio.run(run()) == 3
    graph.teardown()
    with pytest.raises(ray.exceptions.OptionError, match="lineage"):
        graph.visualize()


def test_actor_calls_in_a_graph_run_in_bind_order():
    one, two = Counter.bind(10), Counter.bind(10)
    one.add.bind(2)
    one.add.bind(4)
    two.add.bind(6)
    graph = add.bind(one.add.bind(0), two.add.bind(0))
    assert ray.get(graph.execute()) == 32
    assert ray.get(graph.execute()) == 32, "each execution creates its own actors"
    living = Counter.remote()
    again = living.add.bind(1)
    assert [ray.get(again.execute()) for _ in range(2)] == [1, 2]


class Alarm:
    def __init__(self):
        self.raised = False

    def raised(self):
        self.raised = True

    def is_raised(self):
        return self.raised


def test_an_attribute_does_not_shadow_a_method():
    alarm = ray.remote(Alarm).remote()
    for _ in range(2):
        assert ray.get(alarm.raised.remote()) is None
    assert ray.get(alarm.is_raised.remote()) is True


def test_a_method_handle_can_be_an_argument():
    @ray.remote
    def work(report, value):
        return ray.get(report.remote(value))

    counter = Counter.remote()
    assert ray.get(work.remote(counter.add, 4)) == 4
    assert ray.get(work.remote(counter.add.options(name="reports"), 4)) == 8
    report = counter.add
    del counter
    assert ray.get(work.remote(report, 1)) == 9, "the method keeps its actor alive"


def test_a_handle_survives_copy_and_deepcopy():
    @dataclasses.dataclass
    class Config:
        counter: object
        rate: float = 0.1

    counter = Counter.remote()
    config = Config(counter)
    copies = [
        copy.copy(counter),
        copy.deepcopy({"counter": counter})["counter"],
        dataclasses.asdict(config)["counter"],
        dataclasses.replace(config, rate=1).counter,
    ]
    assert ray.get([each.add.remote(1) for each in copies]) == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("args", "kwargs", "said"),
    [
        ((), {}, r"add\(\): missing a required argument: 'more'"),
        ((1, 2), {}, "too many positional arguments"),
        ((1,), {"time": 2}, "unexpected keyword argument 'time'"),
    ],
)
def test_invalid_method_arguments_are_rejected_at_the_call_site(args, kwargs, said):
    @ray.remote
    def calls(counter):
        counter.add.remote(*args, **kwargs)

    counter = Counter.remote()
    with pytest.raises(TypeError, match=said):
        counter.add.remote(*args, **kwargs)
    with pytest.raises(TypeError, match=said):
        ray.get(calls.remote(counter))
    assert ray.get(counter.any.remote(1, 2, c=3)) == 3
    assert ray.get(counter.double.remote(4)) == 8


def test_a_decorated_method_has_the_signature_of_its_wrapper():
    def with_ten(method):
        @functools.wraps(method)
        def wrapper(self):
            return method(self, 10)

        return wrapper

    @ray.remote
    class Decorated:
        @with_ten
        def show(self, value):
            return value

    assert ray.get(Decorated.remote().show.remote()) == 10


def test_a_pool_takes_methods_with_several_returns():
    pool = ActorPool([Counter.remote(), Counter.remote()])
    halves = pool.map(lambda actor, value: actor.halves.remote(value), [4, 5, 6])
    assert list(halves) == [[2, 2], [2, 3], [3, 3]]


def test_as_future_returns_an_awaitable():
    async def main():
        return await add.remote(1, 2).as_future()

    assert asyncio.run(main()) == 3


def test_the_RuntimeEnv_class_is_accepted():
    from zray.runtime_env import RuntimeEnv

    env = RuntimeEnv(env_vars={"MODE": "slow"})
    env.set("env_vars", {"MODE": "fast"})

    @ray.remote(runtime_env=env)
    def mode():
        return os.environ["MODE"]

    assert ray.get(mode.remote()) == "fast"


def test_a_task_knows_the_address_of_its_node():
    where = ray.remote(ray.util.get_node_ip_address)
    assert ray.get(where.remote()) in {each["NodeManagerAddress"] for each in ray.nodes()}


def test_the_cloudpickle_module_is_exported():
    from zray import cloudpickle

    assert cloudpickle.loads(cloudpickle.dumps(lambda x: x + 1))(1) == 2


def test_a_future_may_be_created_before_its_loop_runs():
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    try:
        add = ray.remote(lambda a, b: a + b)
        futures = [add.remote(1, b).as_future() for b in range(3)]
        assert loop.run_until_complete(asyncio.gather(*futures)) == [1, 2, 3]
    finally:
        asyncio.set_event_loop(None)
        loop.close()
