"""The tasks that play episodes of CartPole-v1.

An episode depends only on the weights and its seed, not on the worker that plays it.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import gymnasium
import numpy as np

import zray
from zray.demo.policy import Array, layers, probability, right_logit

CHUNK_LEN = 10
"""The evaluation episodes per nested task. They take milliseconds, which hides the task overhead.
"""

# An angle of 0.2 rad already ends the episode, so scale it up to match the other observations.
OBSERVATION_SCALE = np.array([1.0, 1.0, 5.0, 1.0])


class Trajectory(NamedTuple):
    """One finished episode, one row per step."""

    observations: Array
    actions: Array
    rewards: Array


def training_seeds(seed: int, generation: int, count: int) -> list[int]:
    """Return the seeds of a generation's `count` training episodes."""
    return _episode_seeds(seed, (0, generation), count)


def evaluation_seeds(seed: int, generation: int, count: int) -> list[int]:
    """Return `count` evaluation seeds for a generation, which no other episode of the run uses."""
    return _episode_seeds(seed, (1, generation), count)


def _episode_seeds(seed: int, purpose: tuple[int, int], count: int) -> list[int]:
    sequence = np.random.SeedSequence(seed, spawn_key=purpose)
    return [int(word) for word in sequence.generate_state(count, np.uint64)]


@functools.cache
def environment() -> Any:
    """Return this worker's environment. It is cached, because creating one costs 30 steps."""
    return gymnasium.make("CartPole-v1", disable_env_checker=True)


def play(weights: Array, seed: int) -> Trajectory:
    """Play one episode, sampling each action from the policy.

    Args:
        weights: the policy, as float64 of shape (WEIGHTS_LEN,).
        seed: determines the initial state and all sampled actions.
    """
    env = environment()
    network = layers(weights)
    draws = np.random.default_rng((seed, 1)).random(env.spec.max_episode_steps).tolist()
    observations: list[Array] = []
    actions: list[float] = []
    rewards: list[float] = []
    raw, _ = env.reset(seed=seed)
    done = False
    while not done:
        observation = OBSERVATION_SCALE * raw
        right = probability(right_logit(network, observation))
        action = int(draws[len(actions)] < right)
        raw, reward, terminated, truncated, _ = env.step(action)
        observations.append(observation)
        actions.append(float(action))
        rewards.append(float(reward))
        done = terminated or truncated
    return Trajectory(np.array(observations), np.array(actions), np.array(rewards))


@zray.remote
def rollout(weights: Array, seed: int) -> Trajectory:
    """Play one training episode as a task. It can take from about 10 to 500 steps."""
    return play(weights, seed)


@zray.remote
def play_chunk(weights: Array, seeds: Sequence[int]) -> list[float]:
    """Play one episode per seed and return their total rewards in that order."""
    return [float(play(weights, seed).rewards.sum()) for seed in seeds]


@zray.remote
def evaluate(weights: Array, seeds: Sequence[int]) -> list[float]:
    """Return the total reward of one episode per seed, played by nested tasks.

    This task releases its CPU while it waits for them, so one CPU is enough for any nesting depth.
    """
    shared = zray.put(weights)
    chunks = [seeds[start : start + CHUNK_LEN] for start in range(0, len(seeds), CHUNK_LEN)]
    parts = zray.get([play_chunk.remote(shared, chunk) for chunk in chunks])
    return [total for part in parts for total in part]
