"""Tests the idioms and half-private names that libraries written for Ray rely on."""

import importlib.util
import logging
import pickle
import queue
import warnings

import pytest

import zray
from zray import exceptions
from zray.util import ActorPool, annotations
from zray.util.placement_group import PlacementGroup
from zray.util.scheduling_strategies import (
    In,
    NodeAffinitySchedulingStrategy,
    NodeLabelSchedulingStrategy,
    PlacementGroupSchedulingStrategy,
)


class Echo:
    def __init__(self, divisor=1):
        self.value = 1 / divisor

    def say(self, word):
        return word

    def mode(self):
        return zray.get_runtime_context().worker.mode


RemoteEcho = zray.remote(Echo)


@pytest.fixture
def no_session():
    log = logging.getLogger("zray")
    level = log.level
    yield
    zray.shutdown()
    log.setLevel(level)


@pytest.fixture
def local_default(no_session, monkeypatch):
    monkeypatch.setenv("ZRAY_ADDRESS", "local")
    monkeypatch.setenv("ZRAY_NUM_CPUS", "3")


@pytest.mark.usefixtures("own_nodes")
def test_queries_begin_no_session_and_init_applies_its_own_arguments(local_default):
    assert zray.util.get_node_ip_address() == "127.0.0.1"
    assert zray.cluster_resources()["CPU"] == 3
    assert not zray.is_initialized()
    assert zray.get_runtime_context().worker.mode is None
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        zray.init(
            num_cpus=1,
            logging_level="info",
            dashboard_host="127.0.0.1",
            configure_logging=True,
            storage=None,
            _redis_password="secret",
            _system_config={},
        )
    assert zray.cluster_resources()["CPU"] == 1
    assert logging.getLogger("zray").level == logging.INFO


@pytest.mark.usefixtures("own_nodes")
def test_other_calls_adopt_the_node_of_a_query(local_default):
    (node,) = zray.nodes()
    assert zray.get(zray.put(1)) == 1
    assert zray.is_initialized()
    assert zray.get_runtime_context().get_node_id() == node["NodeID"]


def test_an_unknown_logging_level_is_an_option_error(no_session):
    with pytest.raises(exceptions.OptionError, match="logging_level='loud'"):
        zray.init(logging_level="loud")


@pytest.mark.usefixtures("own_nodes")
@pytest.mark.parametrize(("level", "is_logged"), [(None, False), ("info", True)])
def test_the_choice_of_node_is_logged_only_on_request(local_default, caplog, level, is_logged):
    logging.getLogger("zray").setLevel(logging.NOTSET)
    caplog.set_level(logging.INFO)  # Frameworks do this to the root logger.
    zray.init(logging_level=level)
    assert ("this driver uses" in caplog.text) == is_logged


@pytest.mark.parametrize("flag", ["_spill_on_unavailable", "_fail_on_unavailable"])
def test_hard_affinity_rejects_rays_flags_for_unavailable_nodes(flag):
    with pytest.raises(exceptions.OptionError, match=flag):
        NodeAffinitySchedulingStrategy("ab" * 8, soft=False, **{flag: True})


def test_a_label_strategy_needs_some_condition():
    with pytest.raises(exceptions.OptionError):
        NodeLabelSchedulingStrategy(hard=None)


def test_waiting_for_all_of_no_refs_returns_at_once():
    assert zray.wait([], num_returns=0) == zray.wait([], num_returns=5) == ([], [])


@pytest.mark.parametrize("name", ["zray.tune", "zray.util.dask"])
def test_probes_for_missing_modules_find_nothing(name):
    assert importlib.util.find_spec(name) is None
    with pytest.raises(ModuleNotFoundError, match="core only") as caught:
        importlib.import_module(name)
    assert caught.value.name == name
    with pytest.raises(ModuleNotFoundError, match="core only"):
        exec("from {} import {}".format(*name.rsplit(".", 1)))


def test_errors_take_the_arguments_of_rays_constructors():
    by_position = exceptions.RayTaskError("f", "the traceback", KeyError("k"))
    by_name = exceptions.RayTaskError(
        function_name="f", traceback_str="the traceback", cause=KeyError("k")
    )
    for error in (by_position, by_name, pickle.loads(pickle.dumps(by_name))):
        assert isinstance(error.as_instanceof_cause(), KeyError)
        assert str(error) == "f raised KeyError: 'k'\n\nthe traceback"
    plain, preempted = (
        exceptions.RayActorError(),
        exceptions.RayActorError("ab", "gone", False, True),
    )
    assert (plain.preempted, plain.actor_init_failed) == (False, False)
    assert (preempted.preempted, preempted.actor_id, str(preempted)) == (True, "ab", "gone")
    assert str(exceptions.ActorUnavailableError("restarting", None)) == "restarting"
    assert exceptions.OwnerDiedError("ab", None, "").object_ref_hex == "ab"
    assert exceptions.ActorDiedError(by_name).actor_init_failed
    with pytest.raises(TypeError):
        exceptions.RayActorError(error_msg="gone", colour="red")


def test_annotations_take_keywords():
    assert annotations.DeveloperAPI(stability="alpha")(lambda: 1)() == 1
    assert zray.util.PublicAPI is annotations.PublicAPI


@pytest.mark.usefixtures("node")
class TestInASession:
    @pytest.mark.parametrize("group", ["default", PlacementGroup.empty()])
    def test_values_that_mean_no_placement_group(self, group):
        task = zray.remote(zray.util.get_current_placement_group)
        strategy = PlacementGroupSchedulingStrategy(placement_group=group)
        assert zray.get(task.options(scheduling_strategy=strategy).remote(), timeout=30) is None

    def test_soft_strategies_in_rays_spellings(self):
        node_id = zray.get_runtime_context().get_node_id()
        task = zray.remote(lambda: 1)
        for strategy in (
            NodeAffinitySchedulingStrategy(node_id, soft=True, _spill_on_unavailable=True),
            NodeLabelSchedulingStrategy(hard=None, soft={"zone": In("nowhere")}),
        ):
            assert zray.get(task.options(scheduling_strategy=strategy).remote(), timeout=30) == 1

    def test_half_private_attributes(self):
        assert RemoteEcho.__ray_actor_class__ is Echo
        assert zray.get_runtime_context().worker.mode == zray.SCRIPT_MODE == 0
        echo, results = RemoteEcho.remote(), queue.Queue()
        echo.mode.remote()._on_completed(results.put)
        assert results.get(timeout=30) == zray.WORKER_MODE
        RemoteEcho.remote(0).mode.remote()._on_completed(results.put)
        assert results.get(timeout=30).actor_init_failed

    def test_a_subclass_of_the_pool_can_use_its_fields(self):
        pool = ActorPool([RemoteEcho.remote()])
        for word in "abc":
            pool.submit(lambda actor, word: actor.say.remote(word), word)
        assert pool._pending_submits.pop(0)[1] == "b"
        ref = pool._index_to_future.pop(0)
        index, actor = pool._future_to_actor.pop(ref)
        assert (index, pool._next_task_index, pool._idle_actors) == (0, 1, [])
        pool._return_actor(actor)
        assert pool.get_next() == "c"
