"""The policy: a small neural network in numpy, and its gradient.

The network maps 4 observations through 16 tanh units to 1 logit, the log-odds of pushing the cart
right. All functions are pure and avoid multi-threaded BLAS kernels, so they give the same bits on
every worker.
"""

import hashlib
import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]

OBSERVATION_LEN = 4
HIDDEN_LEN = 16
WEIGHTS_LEN = HIDDEN_LEN * (OBSERVATION_LEN + 2) + 1


class Layers(NamedTuple):
    """The weight vector split into layers. The arrays are views, not copies."""

    hidden: Array
    hidden_bias: Array
    output: Array
    output_bias: float


def initial_weights(seed: int) -> Array:
    """Return seeded random weights, as float64 of shape (WEIGHTS_LEN,)."""
    random = np.random.default_rng(seed)
    hidden = random.normal(0.0, 0.5, HIDDEN_LEN * OBSERVATION_LEN)
    # A small output layer starts the policy near a fair coin, so that it explores both actions.
    output = random.normal(0.0, 0.3 / math.sqrt(HIDDEN_LEN), HIDDEN_LEN)
    return np.concatenate([hidden, np.zeros(HIDDEN_LEN), output, np.zeros(1)])


def layers(weights: Array) -> Layers:
    """Split `weights`, of shape (WEIGHTS_LEN,), into the network's layers."""
    hidden_end = HIDDEN_LEN * OBSERVATION_LEN
    bias_end = hidden_end + HIDDEN_LEN
    return Layers(
        weights[:hidden_end].reshape(HIDDEN_LEN, OBSERVATION_LEN),
        weights[hidden_end:bias_end],
        weights[bias_end:-1],
        float(weights[-1]),
    )


def right_logit(network: Layers, observation: Array) -> float:
    """Return the log-odds of pushing right for one `observation` of shape (4,)."""
    # dot() gives the same bits as @, in half the time for arrays this small.
    hidden = np.tanh(network.hidden.dot(observation) + network.hidden_bias)
    return float(network.output.dot(hidden)) + network.output_bias


def probability(logit: float) -> float:
    """Return the sigmoid of `logit`, computed without overflow."""
    return 0.5 * (1.0 + math.tanh(0.5 * logit))


def gradient(weights: Array, observations: Array, actions: Array, advantages: Array) -> Array:
    """Return the policy gradient: the mean over steps of advantage * d log p(action) / d weights.

    Args:
        weights: float64 of shape (WEIGHTS_LEN,).
        observations: float64 of shape (steps, 4).
        actions: float64 of shape (steps,), 0.0 for left and 1.0 for right.
        advantages: float64 of shape (steps,).
    """
    network = layers(weights)
    # Sum over steps with einsum instead of @. BLAS splits long sums by its thread count, which
    # would make the last bits of the curve depend on the machine.
    hidden = np.tanh(np.einsum("so,ho->sh", observations, network.hidden) + network.hidden_bias)
    logits = np.einsum("sh,h->s", hidden, network.output) + network.output_bias
    surprise = (actions - 0.5 * (1.0 + np.tanh(0.5 * logits))) * advantages / len(actions)
    to_hidden = surprise[:, None] * network.output * (1.0 - hidden * hidden)
    return np.concatenate(
        [
            np.einsum("sh,so->ho", to_hidden, observations).ravel(),
            to_hidden.sum(axis=0),
            np.einsum("s,sh->h", surprise, hidden),
            surprise.sum(keepdims=True),
        ]
    )


def digest(weights: Array) -> str:
    """Return a hash of `weights` as 16 hexadecimal digits."""
    return hashlib.sha256(np.ascontiguousarray(weights).tobytes()).hexdigest()[:16]
