"""Distributed prioritized replay (Ape-X; Horgan et al., 2018) on CartPole.

Explorers, each with its own epsilon, send n-step transitions to a replay buffer. A learner samples
them by priority and trains a double DQN. Nobody waits for a common step: the driver gives each
actor its next call when the last one finishes. It only keeps the explorers and the learner within
LEAD_STEPS of a fixed replay ratio, so that the result depends little on the cluster's size.
"""

import argparse
import copy
import sys
from collections import deque

import gymnasium
import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

import zray

GAMMA, N_STEPS = 0.99, 3
ALPHA, BETA = 0.6, 0.4  # The exponents of priorities and of importance weights.
CAPACITY, BATCH_SIZE = 50_000, 128
EXPLORE_STEPS, LEARN_UPDATES = 200, 50  # The work of one call.
WARMUP_STEPS, STEPS_PER_UPDATE, LEAD_STEPS = 1000, 8, 2000

Tensors = dict[str, Tensor]


def make_network() -> nn.Module:
    return nn.Sequential(
        nn.Linear(4, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 2)
    )


def td_errors(online: nn.Module, target: nn.Module, batch: Tensors) -> Tensor:
    with torch.no_grad():
        best = online(batch["following"]).argmax(dim=1, keepdim=True)
        future = target(batch["following"]).gather(1, best).squeeze(1)
    values = online(batch["observation"]).gather(1, batch["action"][:, None]).squeeze(1)
    return batch["reward"].float() + batch["discount"].float() * future - values


@zray.remote
class ReplayBuffer:
    """A ring buffer with proportional prioritization. A much larger one would need a sum tree."""

    def __init__(self) -> None:
        self.columns: Tensors = {}
        self.priorities = torch.zeros(CAPACITY)
        self.added = 0

    def add(self, batch: Tensors, errors: Tensor) -> None:
        indices = torch.arange(self.added, self.added + len(errors)) % CAPACITY
        for key, column in batch.items():
            if key not in self.columns:
                self.columns[key] = column.new_zeros(CAPACITY, *column.shape[1:])
            self.columns[key][indices] = column
        self.set_priorities(indices, errors)
        self.added += len(errors)

    def set_priorities(self, indices: Tensor, errors: Tensor) -> None:
        self.priorities[indices] = (errors.abs() + 1e-3) ** ALPHA

    def sample(self) -> tuple[Tensors, Tensor, Tensor]:
        """Return a batch, its indices and its importance weights."""
        indices = torch.multinomial(self.priorities[: self.added], BATCH_SIZE, replacement=True)
        weights = self.priorities[indices] ** -BETA
        batch = {key: column[indices] for key, column in self.columns.items()}
        return batch, indices, weights / weights.max()


@zray.remote(scheduling_strategy="SPREAD")
class Explorer:
    """Acts with an epsilon-greedy policy, and sends its transitions to the buffer."""

    def __init__(self, replay: zray.actor.ActorHandle, epsilon: float, seed: int) -> None:
        self.replay, self.epsilon = replay, epsilon
        self.network = make_network().requires_grad_(False)
        self.env = gymnasium.make("CartPole-v1")
        self.env.action_space.seed(seed)
        self.observation, _ = self.env.reset(seed=seed)
        self.window: deque[tuple] = deque()  # The steps whose n-step return is incomplete.

    def explore(self, weights: Tensors) -> None:
        self.network.load_state_dict(weights)
        transitions = []
        for _ in range(EXPLORE_STEPS):
            if self.env.action_space.np_random.random() < self.epsilon:
                action = int(self.env.action_space.sample())
            else:
                action = int(self.network(torch.from_numpy(self.observation)).argmax())
            following, reward, terminated, truncated, _ = self.env.step(action)
            done = terminated or truncated
            self.window.append((self.observation, action, reward))
            while len(self.window) >= (1 if done else N_STEPS):
                reward = sum(GAMMA**age * step[2] for age, step in enumerate(self.window))
                discount = 0.0 if terminated else GAMMA ** len(self.window)
                observation, action, _ = self.window.popleft()
                transitions.append((observation, action, reward, discount, following))
            self.observation = self.env.reset()[0] if done else following
        keys = ("observation", "action", "reward", "discount", "following")
        batch = dict(zip(keys, default_collate(transitions), strict=True))
        # The explorer computes the first priorities. Waiting for the buffer gives backpressure.
        zray.get(self.replay.add.remote(batch, td_errors(self.network, self.network, batch)))


@zray.remote
class Learner:
    """Trains a double DQN, and updates the priorities of the transitions that it samples."""

    def __init__(self, replay: zray.actor.ActorHandle) -> None:
        torch.manual_seed(0)
        self.replay, self.online = replay, make_network()
        self.target = copy.deepcopy(self.online)
        self.optimizer = torch.optim.Adam(self.online.parameters(), lr=1e-3)

    def weights(self) -> Tensors:
        return self.online.state_dict()

    def learn(self) -> Tensors:
        prefetched = self.replay.sample.remote()
        for remaining in reversed(range(LEARN_UPDATES)):
            batch, indices, importance = zray.get(prefetched)
            if remaining:  # The buffer samples the next batch during this update.
                prefetched = self.replay.sample.remote()
            errors = td_errors(self.online, self.target, batch)
            losses = nn.functional.huber_loss(errors, torch.zeros_like(errors), reduction="none")
            self.optimizer.zero_grad()
            (importance * losses).mean().backward()
            self.optimizer.step()
            self.replay.set_priorities.remote(indices, errors.detach())
        self.target.load_state_dict(self.online.state_dict())
        return self.weights()


@zray.remote
def evaluate(weights: Tensors, episodes: int = 3) -> float:
    """Return the mean return of the greedy policy."""
    network, total = make_network().requires_grad_(False), 0.0
    network.load_state_dict(weights)
    with gymnasium.make("CartPole-v1") as env:
        for episode in range(episodes):
            (observation, _), done = env.reset(seed=10**6 + episode), False
            while not done:
                action = int(network(torch.from_numpy(observation)).argmax())
                observation, reward, terminated, truncated, _ = env.step(action)
                total += float(reward)
                done = terminated or truncated
    return total / episodes


def train(explorers: list, learner: zray.actor.ActorHandle, total_updates: int) -> list[float]:
    """Keep all actors busy. Return the scores of the evaluations, which run in the background."""
    weights, idle, running, scores = learner.weights.remote(), deque(explorers), {}, []
    requested = steps = updates = 0
    while updates < total_updates:
        needed = WARMUP_STEPS + STEPS_PER_UPDATE * updates
        while idle and requested < needed + LEAD_STEPS:
            explorer = idle.popleft()
            running[explorer.explore.remote(weights)] = explorer
            requested += EXPLORE_STEPS
        if steps >= needed and learner not in running.values():
            running[learner.learn.remote()] = learner
        [finished], _ = zray.wait(list(running))
        actor = running.pop(finished)
        zray.get(finished)  # This raises if the call has failed.
        if actor is not learner:
            idle.append(actor)
            steps += EXPLORE_STEPS
            continue
        weights, updates = finished, updates + LEARN_UPDATES
        if updates % 250 == 0 or updates >= total_updates:
            scores.append(evaluate.remote(weights))
            print(f"{updates:5} updates, {steps:6} environment steps", flush=True)
    return zray.get(scores)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--updates", type=int, default=2500)
    parser.add_argument("--explorers", type=int, default=4)
    parser.add_argument("--target", type=float, default=150, help="the mean return to reach")
    args = parser.parse_args()

    zray.init(preload=["torch", "torch._dynamo", "gymnasium"])  # Optimizers import _dynamo.
    replay = ReplayBuffer.remote()
    learner = Learner.remote(replay)
    epsilons = (0.4 ** torch.linspace(1, 4, args.explorers)).tolist()
    explorers = [Explorer.remote(replay, epsilon, seed) for seed, epsilon in enumerate(epsilons)]
    zray.get([actor.__ray_ready__.remote() for actor in (replay, learner, *explorers)])
    print(f"ready: {len(explorers)} explorers, a replay buffer and a learner", flush=True)

    scores = train(explorers, learner, args.updates)
    print("evaluations:", *(f"{score:.0f}" for score in scores))
    print(f"result: the best policy scores {max(scores):.1f} of 500", flush=True)
    if max(scores) < args.target:
        sys.exit(f"failed: the target is {args.target:g}")


if __name__ == "__main__":
    main()
