"""Tests zray.util.gymnasium.SB3VecEnv against Stable-Baselines3's DummyVecEnv."""

import contextlib
import copy
import dataclasses
import subprocess
import sys
import threading

import gymnasium
import numpy as np
import pytest
from gymnasium import spaces
from gymnasium.error import ClosedEnvironmentError, NoAsyncCallError
from gymnasium.utils.env_checker import data_equivalence
from gymnasium.wrappers import RecordEpisodeStatistics, TimeLimit

import zray.util.gymnasium
from tests.waiting import wait_until
from zray.util.state import list_actors

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]
BOX = spaces.Box(-1, 1, (2,), np.float32)
SPACES = {
    "box": BOX,
    "dict": spaces.Dict({"box": BOX, "choice": spaces.Discrete(5)}),
    "tuple": spaces.Tuple((spaces.Discrete(5), BOX)),
}


@pytest.fixture(scope="module")
def sb3():
    return pytest.importorskip("stable_baselines3")


@pytest.fixture(scope="module")
def adapter(sb3):
    with zray.init("local", num_cpus=2, preload=["stable_baselines3"]):
        yield zray.util.gymnasium.SB3VecEnv


def factories(space=BOX, count=5):
    class Walk(gymnasium.Env):
        metadata = {"render_modes": ["rgb_array"], "render_fps": 7}
        render_mode = "rgb_array"

        def __init__(self, number):
            self.number, self.lock = number, threading.Lock()
            self.observation_space, self.action_space = copy.deepcopy(space), spaces.Discrete(3)

        def reset(self, *, seed=None, options=None):
            super().reset(seed=seed)
            self.observation_space.seed(draw := int(self.np_random.integers(1000)))
            return self.observation_space.sample(), {"draw": draw, "options": options}

        def step(self, action):
            if not self.action_space.contains(action):
                raise KeyError(action)
            reward, terminated = self.np_random.random() + action, self.np_random.random() < 0.2
            return self.observation_space.sample(), reward, terminated, False, {"n": self.number}

        def render(self):
            return np.full((2, 2, 3), self.number, np.uint8)

        def scaled(self, factor, *, method=0):
            return self.number * factor + method

    return [lambda number=number: TimeLimit(Walk(number), 4) for number in range(count)]


@contextlib.contextmanager
def both(sb3, adapter, env_fns):
    with contextlib.closing(adapter(env_fns, num_actors=2)) as ours:
        yield ours, sb3.common.vec_env.DummyVecEnv(env_fns)


def assert_same(ours, theirs):
    assert data_equivalence(plain(ours), plain(theirs), exact=True), (ours, theirs)


def plain(value):
    """Replace each OrderedDict by a dict."""
    if isinstance(value, dict):
        return {key: plain(item) for key, item in value.items()}
    return type(value)(map(plain, value)) if isinstance(value, list | tuple) else value


@pytest.mark.parametrize("space", SPACES.values(), ids=SPACES)
def test_steps_and_resets_equal_those_of_dummy_vec_env(sb3, adapter, space):
    rng, endings = np.random.default_rng(0), set()
    with both(sb3, adapter, factories(space)) as (ours, theirs):
        assert ours.seed(3) == theirs.seed(3)
        for env in (ours, theirs):
            env.set_options([{"level": number} for number in range(5)])
        for _ in range(2):  # Only the first reset uses the seeds and options.
            assert_same((ours.reset(), ours.reset_infos), (theirs.reset(), theirs.reset_infos))
            for actions in rng.integers(3, size=(15, 5)):
                stepped = ours.step(actions)
                assert_same((stepped, ours.reset_infos), (theirs.step(actions), theirs.reset_infos))
                ended = [info for info in stepped[3] if "terminal_observation" in info]
                endings |= {info["TimeLimit.truncated"] for info in ended}
    assert endings == {True, False}


def test_attributes_methods_and_wrappers_are_those_of_dummy_vec_env(sb3, adapter):
    env_fns = factories()
    env_fns[3] = lambda make=env_fns[3]: RecordEpisodeStatistics(make())

    def observe(env):
        env.reset()
        env.set_attr("number", 9, indices=[1, 4])
        with pytest.raises(AttributeError, match="absent"):
            env.get_attr("absent")
        with pytest.raises(IndexError):
            env.set_attr("number", -1, indices=[0, 5])
        return [
            [env.get_attr("number", indices) for indices in (None, 2, [4, 0, -2, 0], [])],
            env.env_method("scaled", 10, method=1, indices=[3, 0]),
            env.env_is_wrapped(RecordEpisodeStatistics),
            [env.has_attr("lock"), env.has_attr("absent")],
            [env.metadata, env.render_mode, env.render()],
        ]

    with both(sb3, adapter, env_fns) as (ours, theirs):
        assert_same(observe(ours), observe(theirs))


def test_ppo_trains_to_the_same_bits(sb3, adapter):
    from stable_baselines3.common.env_util import make_vec_env

    def train(cls):
        env = make_vec_env("CartPole-v1", 3, env_kwargs={"max_episode_steps": 20}, vec_env_cls=cls)
        with contextlib.closing(env):
            model = sb3.PPO("MlpPolicy", env, n_steps=64, n_epochs=2, seed=1, device="cpu")
            model.learn(384)
        returns = [episode["r"] for episode in model.ep_info_buffer]
        return returns, model.policy.parameters_to_vector().tobytes()

    assert train(adapter) == train(sb3.common.vec_env.DummyVecEnv)


def test_misuse_raises_and_leaves_no_actor(adapter):
    with pytest.raises(ValueError, match="env_fns is empty"):
        adapter([])
    with pytest.raises(ValueError, match="different observation spaces"):
        adapter(factories(count=1) + factories(spaces.Discrete(2), count=1))
    with pytest.raises(ZeroDivisionError) as _kept_with_its_frames:
        adapter([lambda: 1 / 0])
    env = adapter(factories())
    env.reset()
    with pytest.raises(NoAsyncCallError):
        env.step_wait()
    with pytest.raises(ValueError, match="4 actions for 5 environments"):
        env.step(np.zeros(4, int))
    with pytest.raises(KeyError):
        env.step(np.arange(5))
    env.close()
    env.close()
    with pytest.raises(ClosedEnvironmentError):
        env.reset()
    wait_until(lambda: all(actor.state == "DEAD" for actor in list_actors()))


def test_stable_baselines3_is_optional():
    program = """
import sys
sys.modules["stable_baselines3"] = sys.modules["torch"] = None
from zray.util.gymnasium import *
print(VectorEnv.__name__)
from zray.util.gymnasium import SB3VecEnv
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stdout == "VectorEnv\n"
    assert "pip install stable-baselines3" in done.stderr


def test_the_arguments_of_subproc_vec_env_are_accepted(adapter, monkeypatch):
    from stable_baselines3.common.env_util import make_vec_env

    spec = dataclasses.replace(gymnasium.spec("Pendulum-v1"), id="Moon-v0", kwargs={"g": 1.6})
    monkeypatch.setitem(gymnasium.registry, spec.id, spec)
    options = {"vec_env_cls": adapter, "vec_env_kwargs": {"start_method": "fork"}}
    with contextlib.closing(make_vec_env(spec.id, 2, **options)) as ours:
        assert ours.get_attr("g") == [1.6, 1.6]
    shared = gymnasium.make(spec.id)
    env_fns = [lambda: shared] * 7 + [lambda: gymnasium.wrappers.ClipAction(shared)]
    with contextlib.closing(adapter(env_fns, "spawn")) as ours:
        ours.reset()
        ours.step_async(np.zeros((8, 1), np.float32))
        assert ours.waiting
        ours.step_wait()
        assert ours.get_attr("_elapsed_steps") == [1] * 8
