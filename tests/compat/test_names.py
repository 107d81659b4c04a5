"""Tests that names from Ray's API either work or explain zray's alternative."""

import importlib

import numpy as np
import pytest

import zray as ray
from tests.printed import printed
from tests.waiting import wait_until
from zray import cloudpickle
from zray.actor import ActorClass, ActorHandle, ActorProxy
from zray.dag.input_node import InputNode
from zray.experimental.state.api import list_actors
from zray.runtime_env.runtime_env import RuntimeEnv
from zray.util import annotations
from zray.util.check_serialize import inspect_serializability
from zray.util.scheduling_strategies import PlacementGroupSchedulingStrategy
from zray.util.serialization import register_serializer


def test_actor_types_can_be_used_in_annotations():
    class Counter:
        def count(self):
            return 1

    made: ActorClass[Counter] = ray.remote(Counter)

    def count(counter: ActorHandle[Counter] | ActorProxy[Counter]) -> ray.ObjectRef[int]:
        return counter.count.remote()

    assert ray.get(count(made.remote()), timeout=20) == 1


def test_the_node_ip_resource_selects_a_node():
    @ray.remote(num_cpus=0)
    def where():
        return ray.util.get_node_ip_address()

    totals = ray.cluster_resources()
    assert totals["node:__internal_head__"] == 1
    assert ray.available_resources()["object_store_memory"] > 0
    (name,) = {each for each in totals if each.startswith("node:")} - {"node:__internal_head__"}
    there = where.options(resources={name: 0.01}).remote()
    assert f"node:{ray.get(there, timeout=20)}" == name


def test_tasks_run_in_the_placement_group_that_they_name():
    @ray.remote
    def group_id():
        return ray.get_runtime_context().get_placement_group_id()

    for group in [ray.util.placement_group([{"CPU": 1}]) for _ in range(2)]:
        strategy = PlacementGroupSchedulingStrategy(group)
        found = group_id.options(scheduling_strategy=strategy).remote()
        assert ray.get([found, group.ready()], timeout=20) == [group.id.hex(), group]
        ray.util.remove_placement_group(group)


def test_a_child_task_can_opt_out_of_a_capturing_group():
    @ray.remote(num_cpus=0)
    def group_id():
        return ray.get_runtime_context().get_placement_group_id()

    @ray.remote
    def outer():
        return ray.get([group_id.remote(), group_id.options(placement_group=None).remote()])

    group = ray.util.placement_group([{"CPU": 1}])
    strategy = PlacementGroupSchedulingStrategy(group, placement_group_capture_child_tasks=True)
    found = outer.options(scheduling_strategy=strategy).remote()
    assert ray.get(found, timeout=20) == [group.id.hex(), None]
    ray.util.remove_placement_group(group)


def test_a_placement_group_has_its_id():
    group = ray.util.placement_group([{"CPU": 1}])
    assert group.id.binary().hex() == group.id.hex()
    assert group.id.hex() in ray.util.placement_group_table()
    assert ray.get(group.ready(), timeout=20) == group
    ray.util.remove_placement_group(group)


def test_names_must_be_strings():
    with pytest.raises(TypeError, match="takes a string"):
        ray.get_actor("name", namespace=5)
    with pytest.raises(TypeError, match="takes a name"):
        ray.util.get_placement_group(5)


def test_names_can_be_imported_from_rays_module_paths():
    assert InputNode is ray.dag.InputNode
    assert RuntimeEnv is ray.runtime_env.RuntimeEnv
    assert inspect_serializability is ray.util.inspect_serializability
    assert register_serializer is ray.util.register_serializer
    assert annotations.PublicAPI is ray.util.annotations.PublicAPI
    assert list_actors is ray.util.state.list_actors

    @ray.remote(num_returns="dynamic")
    def some():
        yield 1

    assert isinstance(ray.get(some.remote(), timeout=20), ray.DynamicObjectRefGenerator)


@pytest.mark.parametrize("call", [ray.get, ray.kill, lambda given: ray.get([given])])
def test_an_invalid_ref_or_handle_raises_both_value_error_and_type_error(call):
    with pytest.raises(ValueError, match=r"not 5|holds 5"):
        call(5)
    with pytest.raises(TypeError):
        call(5)


def test_the_error_for_an_unknown_state_column_lists_the_columns():
    row = ray.util.state.list_nodes(timeout=10)[0]
    with pytest.raises(ray.exceptions.OptionError, match="at least 2 s"):
        ray.util.state.get_node(row["node_id"], timeout=1)
    with pytest.raises(KeyError, match="no column 'instance_id'; it has node_id"):
        row["instance_id"]
    with pytest.raises(AttributeError, match="no column 'instance_id'; it has node_id"):
        row.instance_id


def test_a_ref_pickled_by_hand_keeps_its_object():
    data = cloudpickle.dumps({"ref": ray.put(np.ones(100_000))})

    @ray.remote
    def total(data):
        return ray.get(cloudpickle.loads(data)["ref"]).sum()

    assert ray.get(total.remote(data), timeout=20) == 100_000
    assert ray.get(cloudpickle.loads(data)["ref"]).sum() == 100_000


def test_a_task_asks_for_memory_by_the_byte():
    @ray.remote(memory=64 << 20)
    def large():
        return ray.get_runtime_context().get_assigned_resources()["memory"]

    assert ray.get(large.remote(), timeout=20) == 64 << 20


def test_dumps_debug_points_to_inspect_serializability():
    with pytest.raises(AttributeError, match="inspect_serializability"):
        _ = cloudpickle.dumps_debug


def test_an_option_of_the_wrong_type_raises_type_error():
    for option in ("max_retries", "max_calls", "num_returns", "num_cpus"):
        with pytest.raises(TypeError, match=option):
            ray.remote(**{option: [1]})(test_a_task_asks_for_memory_by_the_byte)
    with pytest.raises(ValueError, match="max_calls"):
        ray.remote(max_calls=-1)(test_a_task_asks_for_memory_by_the_byte)


def test_get_of_a_freed_object_raises_and_existing_arrays_stay_valid():
    ref = ray.put(np.ones(1_000_000))
    array, name = ray.get(ref), ref.hex()
    ray.internal.free([ref])
    with pytest.raises(ray.exceptions.ObjectFreedError) as caught:
        ray.get(ref)
    assert caught.value.object_ref_hex == name
    assert array.sum() == 1_000_000
    with pytest.raises(TypeError):
        ray.internal.free([1])


def test_errors_have_rays_field_names():
    class Mine(Exception):
        error_msg = "mine"

    @ray.remote
    def fails():
        raise Mine

    with pytest.raises(Mine) as caught:
        ray.get(fails.remote(), timeout=20)
    assert caught.value.error_msg == "mine"
    assert caught.value.proctitle == caught.value.function_name
    with pytest.raises(AttributeError):
        caught.value.no_such_field
    assert ray.exceptions.ActorDiedError("it is dead").error_msg == "it is dead"


def test_progress_bars_of_tasks_are_shown_at_the_driver():
    from zray.experimental import tqdm_ray

    @ray.remote
    def work():
        return sum(tqdm_ray.tqdm(range(10), desc="work"))

    with printed() as said:
        assert ray.get([work.remote() for _ in range(2)], timeout=20) == [45, 45]
        wait_until(lambda: said().count("work: 10/10 100 % it\n") == 2, what="both bars")


def test_actor_output_is_prefixed_with_its_repr():
    @ray.remote
    class Trainer:
        def __init__(self, index):
            self.index = index

        def __repr__(self):
            return f"Trainer(index={self.index})"

        def greet(self):
            print("hello")

    with printed() as said:
        trainer = Trainer.remote(7)
        ray.get(trainer.greet.remote(), timeout=20)
        wait_until(lambda: "(Trainer(index=7) " in said())


@pytest.mark.parametrize(
    ("name", "instead"),
    [
        ("zray.serve", "core"),
        ("zray.util.tracing", "timeline"),
        ("zray.util.state.common", "filters"),
        ("zray.cross_language", "Python"),
    ],
)
def test_importing_an_unsupported_module_suggests_an_alternative(name, instead):
    with pytest.raises(ImportError, match=instead):
        importlib.import_module(name)
    package, _dot, module = name.rpartition(".")
    assert not hasattr(importlib.import_module(package), module)
