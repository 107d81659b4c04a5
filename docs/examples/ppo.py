"""PPO (Schulman et al., 2017) on CartPole, with a group of rollout workers and a durable learner.

Kill this program at any moment and run it again: it resumes after its last finished iteration, and
ends with the same weights as an uninterrupted run. Delete the run's directory to start over.

The learner holds all state that matters: the model, the optimizer, the iteration and torch's random
generator. A rollout depends only on the weights and a seed, so any worker can compute or repeat it.
"""

import argparse
import sys
import zlib
from pathlib import Path

import gymnasium
import torch
from torch import Tensor, nn
from torch.distributions import Categorical
from torch.utils.data import default_collate

import zray

ENV = "CartPole-v1"
ROLLOUTS, ROLLOUT_STEPS = 4, 512  # The experience of one iteration.
EPOCHS, MINIBATCH_SIZE = 8, 256
GAMMA, GAE_LAMBDA, CLIP = 0.98, 0.9, 0.2

Tensors = dict[str, Tensor]


def mlp(outputs: int) -> nn.Module:
    return nn.Sequential(
        nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, outputs)
    )


class ActorCritic(nn.Module):
    """Separate networks for the policy and the value function."""

    def __init__(self) -> None:
        super().__init__()
        self.policy, self.value = mlp(2), mlp(1)


class RolloutWorker:
    """Plays with the weights that each call brings."""

    def __init__(self) -> None:
        self.env = gymnasium.make(ENV)
        self.model = ActorCritic().requires_grad_(False)

    def collect(self, weights: Tensors, seed: int) -> Tensors:
        """Act for ROLLOUT_STEPS steps, and return the transitions with their advantages."""
        self.model.load_state_dict(weights)
        generator = torch.Generator().manual_seed(seed)
        observation, _ = self.env.reset(seed=seed)
        steps = []
        for _ in range(ROLLOUT_STEPS):
            probabilities = self.model.policy(torch.from_numpy(observation)).softmax(-1)
            action = int(torch.multinomial(probabilities, 1, generator=generator))
            following, reward, terminated, truncated, _ = self.env.step(action)
            done = terminated or truncated
            steps.append((observation, action, reward, following, terminated, done))
            observation = self.env.reset()[0] if done else following
        observations, actions, rewards, followings, terminals, dones = default_collate(steps)

        # Generalized advantage estimation. A truncated episode bootstraps from its last state.
        values = self.model.value(observations).squeeze(-1)
        next_values = self.model.value(followings).squeeze(-1) * ~terminals
        advantages = rewards.float() + GAMMA * next_values - values
        for t in reversed(range(ROLLOUT_STEPS - 1)):
            if not dones[t]:
                advantages[t] += GAMMA * GAE_LAMBDA * advantages[t + 1]
        return {
            "observations": observations,
            "actions": actions,
            "log_probs": Categorical(logits=self.model.policy(observations)).log_prob(actions),
            "advantages": advantages,
            "returns": advantages + values,
            "terminals": terminals,
        }

    def evaluate(self, weights: Tensors, seed: int) -> float:
        """Return the total reward of one episode with the greedy policy."""
        self.model.load_state_dict(weights)
        observation, _ = self.env.reset(seed=seed)
        total, done = 0.0, False
        while not done:
            action = int(self.model.policy(torch.from_numpy(observation)).argmax())
            observation, reward, terminated, truncated, _ = self.env.step(action)
            total += float(reward)
            done = terminated or truncated
        return total


class Learner:
    """Holds the model and the optimizer, and minimizes the clipped surrogate loss."""

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.model = ActorCritic()
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=1e-3)
        self.iteration = 0

    def progress(self) -> tuple[int, Tensors]:
        return self.iteration, self.model.state_dict()

    def update(self, *rollouts: Tensors) -> tuple[int, Tensors, int]:
        """Train on the rollouts. Return the progress, and the number of failed episodes."""
        batch = {key: torch.cat([rollout[key] for rollout in rollouts]) for key in rollouts[0]}
        advantages = batch["advantages"]
        batch["advantages"] = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
        for _ in range(EPOCHS):
            for indices in torch.randperm(len(advantages)).split(MINIBATCH_SIZE):
                self.optimizer.zero_grad()
                self._loss({key: column[indices] for key, column in batch.items()}).backward()
                nn.utils.clip_grad_norm_(self.model.policy.parameters(), 0.5)
                self.optimizer.step()
        self.iteration += 1
        return *self.progress(), int(batch["terminals"].sum())

    def _loss(self, batch: Tensors) -> Tensor:
        distribution = Categorical(logits=self.model.policy(batch["observations"]))
        ratio = (distribution.log_prob(batch["actions"]) - batch["log_probs"]).exp()
        clipped = ratio.clamp(1 - CLIP, 1 + CLIP)
        surrogate = torch.min(ratio * batch["advantages"], clipped * batch["advantages"])
        values = self.model.value(batch["observations"]).squeeze(-1)
        return 0.5 * nn.functional.mse_loss(values, batch["returns"]) - surrogate.mean()


def start_learner(directory: Path) -> zray.actor.ActorHandle:
    """Create the learner, or resume it from the directory. Its state is on disk before a reply."""
    options = {"name": "learner", "recovery": "state", "durable": str(directory)}
    return zray.remote(Learner).options(**options).remote()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--iterations", type=int, default=16)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--directory", type=Path, default=Path("runs/ppo"))
    parser.add_argument("--target", type=float, default=400, help="the mean return to reach")
    args = parser.parse_args()

    zray.init(preload=["torch", "torch._dynamo", "gymnasium"])  # Optimizers import _dynamo.
    learner = start_learner(args.directory)
    workers = zray.ActorGroup(
        RolloutWorker,
        size=args.workers,
        scheduling_strategy="SPREAD",
        max_restarts=-1,
        max_task_retries=3,
    )
    zray.get(workers.all.__ray_ready__.remote())
    # The driver keeps no state: only the learner knows whether the last update was finished.
    iteration, weights = zray.get(learner.progress.remote())
    print(f"ready: the learner is at iteration {iteration}", flush=True)

    while iteration < args.iterations:
        weights_ref = zray.put(weights)
        seeds = range(iteration * ROLLOUTS, (iteration + 1) * ROLLOUTS)
        rollouts = [workers.any.collect.remote(weights_ref, seed) for seed in seeds]
        iteration, weights, falls = zray.get(learner.update.remote(*rollouts))
        print(f"iteration {iteration:3}: the pole fell {falls} times", flush=True)

    returns = zray.get([workers.any.evaluate.remote(weights, 10**6 + n) for n in range(10)])
    score = sum(returns) / len(returns)
    checksum = zlib.crc32(b"".join(tensor.numpy().tobytes() for tensor in weights.values()))
    print(f"result: the policy scores {score:.1f} of 500, weights {checksum:08x}", flush=True)
    if score < args.target:
        sys.exit(f"failed: the target is {args.target:g}")


if __name__ == "__main__":
    main()
