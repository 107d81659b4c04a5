"""Evolution strategies (Salimans et al., 2017) on CartPole, with a shared noise table.

Each episode is one short task. The driver stores a 100 MB table of Gaussian noise once, and every
worker of a node maps the same memory. A perturbation is an offset into that table, so a task
receives a few numbers and returns one, however large the policy is.
"""

import argparse
import sys

import gymnasium
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import zray

NOISE_SIZE = 25_000_000
SIGMA = 0.1  # The standard deviation of a perturbation.
LEARNING_RATE = 0.2
EPISODE_STEPS = 200


def make_policy() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 32, bias=False), nn.Tanh(), nn.Linear(32, 2, bias=False))


@zray.remote
def play(weights: Tensor, noise: np.ndarray, offset: int, scale: float, seed: int) -> float:
    """Return the total reward of one episode with perturbed weights."""
    policy = make_policy()
    perturbed = weights + scale * torch.tensor(noise[offset : offset + len(weights)])
    vector_to_parameters(perturbed, policy.parameters())
    with gymnasium.make("CartPole-v1", max_episode_steps=EPISODE_STEPS) as env:
        observation, _ = env.reset(seed=seed)
        total, done = 0.0, False
        with torch.inference_mode():
            while not done:
                action = int(policy(torch.from_numpy(observation)).argmax())
                observation, reward, terminated, truncated, _ = env.step(action)
                total += float(reward)
                done = terminated or truncated
    return total


def evaluate(weights: Tensor, noise_ref: zray.ObjectRef, episodes: int = 20) -> float:
    """Return the mean return of the unperturbed policy."""
    refs = [play.remote(weights, noise_ref, 0, 0.0, seed) for seed in range(episodes)]
    return sum(zray.get(refs)) / episodes


def centered_ranks(returns: Tensor) -> Tensor:
    """Replace the returns by their ranks in [-0.5, 0.5]. Equal returns get equal ranks."""
    return (returns[:, None] - returns).sign().mean(dim=1) / 2


def estimate_gradient(
    weights: Tensor, noise_ref: zray.ObjectRef, pairs: int
) -> tuple[Tensor, float]:
    """Play one generation with antithetic sampling. Return the gradient and the mean return."""
    size = len(weights)
    offsets = torch.randint(NOISE_SIZE - size, (pairs,)).tolist()
    seeds = torch.randint(2**31, (pairs,)).tolist()
    weights_ref = zray.put(weights)
    refs = [
        play.remote(weights_ref, noise_ref, offset, scale, seed)
        for offset, seed in zip(offsets, seeds, strict=True)
        for scale in (SIGMA, -SIGMA)
    ]
    returns = torch.tensor(zray.get(refs))
    plus, minus = centered_ranks(returns).view(pairs, 2).unbind(dim=1)
    noise = zray.get(noise_ref)  # A view of shared memory, not a copy.
    directions = torch.from_numpy(np.stack([noise[offset : offset + size] for offset in offsets]))
    return (plus - minus) @ directions / (2 * pairs * SIGMA), returns.mean().item()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--generations", type=int, default=10)
    parser.add_argument("--pairs", type=int, default=100, help="perturbations in a generation")
    parser.add_argument("--target", type=float, default=180, help="the mean return to reach")
    args = parser.parse_args()

    zray.init(preload=["torch", "gymnasium"])  # The workers start with these modules loaded.
    torch.set_num_threads(1)  # The workers need the cores.
    torch.manual_seed(0)
    weights = parameters_to_vector(make_policy().parameters()).detach()
    noise_ref = zray.put(torch.randn(NOISE_SIZE).numpy())
    print(f"ready: the untrained policy scores {evaluate(weights, noise_ref):.1f}", flush=True)

    for generation in range(1, args.generations + 1):
        gradient, mean_return = estimate_gradient(weights, noise_ref, args.pairs)
        weights = weights + LEARNING_RATE * gradient
        print(f"generation {generation:3}: mean return {mean_return:5.1f}", flush=True)

    score = evaluate(weights, noise_ref)
    print(f"result: the policy scores {score:.1f} of {EPISODE_STEPS}", flush=True)
    if score < args.target:
        sys.exit(f"failed: the target is {args.target:g}")


if __name__ == "__main__":
    main()
