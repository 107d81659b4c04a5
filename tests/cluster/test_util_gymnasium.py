"""Tests zray.util.gymnasium.VectorEnv against gymnasium's SyncVectorEnv."""

import functools
import multiprocessing
import os
import signal
import subprocess
import sys
from typing import Any

import gymnasium
import numpy as np
import pytest
from gymnasium import spaces
from gymnasium.error import AlreadyPendingCallError, ClosedEnvironmentError, NoAsyncCallError
from gymnasium.vector import AsyncVectorEnv, SyncVectorEnv

import zray
from tests.waiting import wait_until
from zray.util.gymnasium import VectorEnv
from zray.util.state import list_actors

pytestmark = pytest.mark.usefixtures("node")

BOX = spaces.Box(-1, 1, (2,), np.float32)
MODES = [mode.value for mode in gymnasium.vector.AutoresetMode]
"""Gymnasium 1.0 has no autoreset modes."""


class Odd(gymnasium.Env[Any, Any]):
    """An environment with spaces and infos of many kinds."""

    metadata = {"render_modes": ["ansi"]}
    render_mode = "ansi"
    observation_space = spaces.Dict(
        {
            "box": BOX,
            "pair": spaces.Tuple((spaces.Discrete(5), spaces.Text(4))),
            "some": spaces.Sequence(spaces.Discrete(3)),
        }
    )
    action_space = spaces.Dict({"turn": spaces.Discrete(3), "push": BOX})

    def __init__(self, fails_at=-1):
        self.fails_at = fails_at
        self.steps = 0

    def _observe(self):
        return {
            "box": self.np_random.random(2, np.float32),
            "pair": (self.np_random.integers(5), "abcd"[: self.np_random.integers(1, 5)]),
            "some": tuple(self.np_random.integers(3, size=self.np_random.integers(4))),
        }

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.steps = 0
        return self._observe(), {"options": str(options)}

    def step(self, action):
        self.steps += 1
        if self.steps == self.fails_at:
            raise FloatingPointError("the simulator diverged")
        info = {"deep": {"down": {"turn": int(action["turn"])}, "push": action["push"]}}
        if self.steps % 3 == 0:
            info["now and then"] = self.steps / 2 if self.steps % 2 else self.steps
        ended, cut = bool(self.np_random.random() < 0.05), self.steps == 25
        return self._observe(), float(action["push"].sum()), ended, cut, info

    def render(self):
        return f"step {self.steps}"

    def where(self, add=0):
        return os.getpid() + add


def make_odd(number, fails=None):
    return Odd(fails_at=3 if number == fails else -1)


def odd(count, fails=None):
    return [functools.partial(make_odd, number, fails) for number in range(count)]


def cartpoles(count):
    return [lambda: gymnasium.make("CartPole-v1")] * count


def assert_same(one, other, where="it"):
    """Compare nested values exactly, including types and dtypes."""
    assert type(one) is type(other), where
    if isinstance(one, dict):
        assert list(one) == list(other), where
        for key in one:
            assert_same(one[key], other[key], f"{where}[{key!r}]")
    elif isinstance(one, np.ndarray) and one.dtype != object:
        assert one.dtype == other.dtype, where
        assert one.tobytes() == other.tobytes(), where
    elif isinstance(one, (tuple, list, np.ndarray)):
        assert len(one) == len(other), where
        for at, (a, b) in enumerate(zip(one, other, strict=True)):
            assert_same(a, b, f"{where}[{at}]")
    else:
        assert one == other, where


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize(
    ("makers", "steps"), [(cartpoles(4), 1000), (odd(5), 150)], ids=["CartPole", "odd"]
)
def test_each_step_is_bit_identical_to_sync_vector_env(makers, steps, mode):
    options = {"autoreset_mode": mode}
    here = SyncVectorEnv(makers, **options)
    there = VectorEnv(makers, num_actors=2, **options)
    assert_same(here.metadata, there.metadata)
    assert (here.observation_space, here.action_space) == (
        there.observation_space,
        there.action_space,
    )
    assert_same(here.reset(seed=7, options={"a": 1}), there.reset(seed=7, options={"a": 1}))
    here.action_space.seed(3)
    episodes = 0
    for step in range(steps):
        actions = here.action_space.sample()
        one, other = here.step(actions), there.step(actions)
        assert_same(one, other, f"step {step}")
        ended = one[2] | one[3]
        episodes += ended.sum()
        if mode == "Disabled" and ended.any():
            assert_same(*(each.reset(options={"reset_mask": ended}) for each in (here, there)))
    assert episodes > steps / 10
    there.close()
    here.close()


def test_environments_are_called_read_and_changed():
    with_actors = VectorEnv(odd(5), num_actors=2)
    with_actors.reset(seed=[1, None, 2, 3, 4])
    pids = with_actors.call("where")
    assert len(set(pids)) == 2
    assert os.getpid() not in pids
    assert with_actors.call("where", add=1) == tuple(pid + 1 for pid in pids)
    with_actors.set_attr("steps", [3, 4, 5, 6, 7])
    assert with_actors.get_attr("steps") == (3, 4, 5, 6, 7)
    with_actors.set_attr("steps", 1)
    assert with_actors.render() == ("step 1",) * 5
    assert with_actors.np_random_seed[0] == 1
    with pytest.raises(ValueError, match="2 values for 5"):
        with_actors.set_attr("steps", [1, 2])
    with pytest.raises(ValueError, match="2 seeds for 5"):
        with_actors.reset(seed=[1, 2])
    with pytest.raises(ValueError, match="reset_mask"):
        with_actors.reset(options={"reset_mask": np.zeros(5, bool)})
    with_actors.close()


def test_step_async_and_step_wait_must_be_paired():
    environments = VectorEnv(cartpoles(3), num_actors=2)
    environments.reset(seed=1)
    with pytest.raises(NoAsyncCallError):
        environments.step_wait()
    environments.step_async(np.array([0, 1, 0]))
    with pytest.raises(AlreadyPendingCallError):
        environments.render()
    assert environments.step_wait(timeout=20)[1].tolist() == [1.0, 1.0, 1.0]
    for count in (2, 4):
        with pytest.raises(ValueError, match=f"{count} actions for 3 environments"):
            environments.step(np.zeros(count, int))
    assert environments.step([1, 0, 1])[1].tolist() == [1.0, 1.0, 1.0]
    environments.close()
    environments.close()
    with pytest.raises(ClosedEnvironmentError):
        environments.reset()


def test_vector_env_has_every_public_name_of_async_vector_env():
    assert {name for name in dir(AsyncVectorEnv) if name[0] != "_"} <= set(dir(VectorEnv))


def test_async_resets_and_calls_must_be_paired_and_can_time_out(tmp_path):
    environments = VectorEnv(odd(3), num_actors=2, shared_memory=False, copy=False, context=None)
    environments.reset_async(5)
    with pytest.raises(NoAsyncCallError):
        environments.call_wait()
    assert_same(environments.reset_wait(timeout=20), SyncVectorEnv(odd(3)).reset(seed=5))
    environments.call_async("render")
    assert environments.call_wait(timeout=20) == ("step 0",) * 3
    environments.set_attr("render", functools.partial(wait_until, (tmp_path / "never").exists, 50))
    environments.call_async("render")
    with pytest.raises(multiprocessing.TimeoutError) as caught:
        environments.call_wait(timeout=0.01)
    assert isinstance(caught.value, zray.exceptions.GetTimeoutError)
    environments.close(timeout=None, terminate=True)
    with pytest.raises(ClosedEnvironmentError):
        environments.step_wait()


def test_observation_spaces_may_differ_on_request():
    def make(high):
        env = gymnasium.make("CartPole-v1").unwrapped
        env.observation_space = spaces.Box(-high, high, (4,), np.float32)
        return env

    makers = [functools.partial(make, high) for high in (10, 20, 30)]
    here = SyncVectorEnv(makers, observation_mode="different")
    there = VectorEnv(makers, num_actors=2, observation_mode="different")
    assert here.observation_space == there.observation_space
    assert_same(here.reset(seed=1), there.reset(seed=1))
    there.close()


def test_an_error_names_the_environment_and_the_others_keep_working():
    environments = VectorEnv(odd(5, fails=3), num_actors=2)
    environments.reset(seed=1)
    actions = environments.action_space.sample()
    environments.step(actions)
    environments.step(actions)
    with pytest.raises(FloatingPointError, match="diverged") as caught:
        environments.step(actions)
    assert "Raised in environment 3." in caught.value.__notes__
    environments.reset(seed=1)
    environments.step(actions)
    environments.close()


@pytest.mark.slow
def test_a_construction_error_names_the_environment():
    with pytest.raises(FileNotFoundError) as caught:
        VectorEnv([*odd(3), functools.partial(open, "/no/such/file")], num_actors=2)
    assert "Raised as environment 3 was made." in caught.value.__notes__
    for count in (1, 2):
        with pytest.raises(ValueError, match=r"observation spaces: Dict.* 0, Box.* 1"):
            VectorEnv([*odd(1), *cartpoles(1)], num_actors=count)
    with pytest.raises(RuntimeError, match="observation spaces"):  # As in gymnasium.
        VectorEnv([*odd(1), *cartpoles(1)], num_actors=1)
    with pytest.raises(ValueError, match="env_fns"):
        VectorEnv([])
    with pytest.raises(ValueError, match="num_actors"):
        VectorEnv(odd(1), num_actors=0)


@pytest.mark.slow
@pytest.mark.parametrize(("actors", "who"), [(2, "Environments 2 to 3"), (4, "Environment 2")])
def test_a_dead_worker_is_named_and_close_ends_all_actors(actors, who):
    environments = VectorEnv(odd(4), num_actors=actors)
    environments.reset(seed=1)
    os.kill(environments.call("where")[2], signal.SIGKILL)
    with pytest.raises(zray.exceptions.ActorError) as caught:
        environments.step(environments.action_space.sample())
    assert f"{who} ran in that actor." in caught.value.__notes__
    environments.close()
    assert not [each for each in list_actors() if each["state"] == "ALIVE"]


REGISTERING_SCRIPT = """
import threading
import gymnasium, pytest, zray
from gymnasium.envs.classic_control import CartPoleEnv
from zray.util.gymnasium import VectorEnv

class Heavy(CartPoleEnv):
    def __init__(self, gravity):
        super().__init__()
        self.gravity = gravity

class Unloadable:
    def __reduce__(self):
        return __import__, ("only_on_the_driver",)

gymnasium.register("ByClass-v0", Heavy, kwargs={"gravity": 20})
gymnasium.register("own/ByName-v0", "__main__:Heavy", kwargs={"gravity": 30})
gymnasium.register("CartPole-v1", lambda: Heavy(40))
gymnasium.register("Acrobot-v1", Heavy, kwargs={"gravity": threading.Lock()})
gymnasium.register("Unloadable-v0", Heavy, kwargs={"gravity": Unloadable()})

def make(*ids):
    return VectorEnv([lambda each=each: gymnasium.make(each) for each in ids], 1)

zray.init("local")
assert make("ByClass", "own/ByName-v0", "CartPole-v1").get_attr("gravity") == (20, 30, 40)
for env_id, reason in [("Acrobot-v1", "lock"), ("Unloadable-v0", "only_on_the_driver")]:
    with pytest.raises(zray.errors.SerializationError, match=f"(?s){env_id} cannot be.*{reason}"):
        make(env_id)
"""


@pytest.mark.usefixtures("own_nodes")
def test_actors_find_the_environments_that_the_script_registers():
    subprocess.run([sys.executable, "-c", REGISTERING_SCRIPT], check=True, timeout=100)


def test_the_positional_arguments_of_async_vector_env_are_accepted():
    ours = VectorEnv(odd(2), False, True, "spawn", True, None, "same", "SameStep")
    assert (ours.shared_memory, ours.context, ours.autoreset_mode.value) == (
        False,
        "spawn",
        "SameStep",
    )
    ours.close()
    with pytest.raises(ValueError, match="spoon"):
        VectorEnv(odd(2), context="spoon")


def test_functions_that_return_one_environment_each_get_a_copy():
    def seeded(env, seed):
        env.reset(seed=seed)
        return env

    shared = gymnasium.make("CartPole-v1")
    ours = VectorEnv([functools.partial(seeded, shared, seed) for seed in range(3)], 1)
    theirs = SyncVectorEnv(
        [functools.partial(seeded, gymnasium.make("CartPole-v1"), seed) for seed in range(3)]
    )
    assert_same(ours.reset(), theirs.reset())
    assert_same(ours.step(np.array([0, 1, 1])), theirs.step(np.array([0, 1, 1])))
    ours.close()
