"""Synchronous data-parallel SGD, with a sharded parameter server and with allreduce.

Each worker computes the gradient of its share of every batch. With a parameter server, each shard
averages and applies one slice of the gradients. With allreduce, the workers sum their gradients
among themselves and all apply the same update. Both must give the weights that one process gets
from the whole batches, up to rounding.
"""

import argparse
import sys
from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

import zray
import zray.util.collective as collective

FEATURES, CLASSES = 64, 10
BATCH_SIZE = 240
SHARDS = 2
REPORT_STEPS = 50
TOLERANCE = 1e-4  # Floating-point sums depend on their order.


def make_model() -> nn.Module:
    torch.manual_seed(0)  # Every process starts from the same weights.
    return nn.Sequential(
        nn.Linear(FEATURES, 256), nn.GELU(), nn.Linear(256, 256), nn.GELU(), nn.Linear(256, CLASSES)
    )


def make_optimizer(parameters: Iterable[Tensor]) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.05, momentum=0.9)


def load_batch(step: int, size: int = BATCH_SIZE) -> tuple[Tensor, Tensor]:
    """Return synthetic inputs, and the labels that a fixed linear classifier gives them."""
    teacher = torch.randn(FEATURES, CLASSES, generator=torch.Generator().manual_seed(1))
    inputs = torch.randn(size, FEATURES, generator=torch.Generator().manual_seed(100 + step))
    return inputs, (inputs @ teacher).argmax(dim=1)


def accuracy(weights: Tensor) -> float:
    """Return the accuracy on a batch that no training step uses."""
    model = make_model().requires_grad_(False)
    vector_to_parameters(weights, model.parameters())
    inputs, labels = load_batch(step=-1, size=2000)
    return (model(inputs).argmax(dim=1) == labels).float().mean().item()


@zray.remote(scheduling_strategy="SPREAD")
class Shard:
    """One slice of the flattened weights, with its optimizer state."""

    def __init__(self, weights: Tensor) -> None:
        self.weights = nn.Parameter(weights.clone())
        self.optimizer = make_optimizer([self.weights])

    def apply(self, *gradients: Tensor) -> Tensor:
        self.weights.grad = torch.stack(gradients).sum(dim=0)
        self.optimizer.step()
        return self.weights.detach()


@zray.remote(scheduling_strategy="SPREAD")
class Worker:
    """Computes the gradient of its share of each batch."""

    def __init__(self, rank: int, world_size: int) -> None:
        self.rank, self.world_size = rank, world_size
        self.model = make_model()
        self.replica = make_model()  # The allreduce run trains this copy.
        self.optimizer = make_optimizer(self.replica.parameters())

    def _gradient(self, model: nn.Module, step: int) -> Tensor:
        """Return this worker's term of the batch's mean gradient, flattened."""
        inputs, labels = (column[self.rank :: self.world_size] for column in load_batch(step))
        loss = nn.functional.cross_entropy(model(inputs), labels, reduction="sum") / BATCH_SIZE
        return parameters_to_vector(torch.autograd.grad(loss, list(model.parameters())))

    @zray.method(num_returns=SHARDS)
    def gradient_slices(self, step: int, *weight_slices: Tensor) -> tuple[Tensor, ...]:
        """Return one object for each shard, so that a shard fetches only its own slice."""
        vector_to_parameters(torch.cat(weight_slices), self.model.parameters())
        return tuple(part.clone() for part in self._gradient(self.model, step).chunk(SHARDS))

    def join_group(self) -> None:
        collective.init_collective_group(self.world_size, self.rank, backend="gloo")

    def train_replica(self, steps: range) -> Tensor:
        parameters = list(self.replica.parameters())
        for step in steps:
            gradient = self._gradient(self.replica, step)
            collective.allreduce(gradient)  # One call for all layers; the sum arrives in place.
            parts = gradient.split([parameter.numel() for parameter in parameters])
            for parameter, part in zip(parameters, parts, strict=True):
                parameter.grad = part.view_as(parameter)
            self.optimizer.step()
        return parameters_to_vector(parameters).detach()


@zray.remote
def train_in_one_process(steps: int) -> Tensor:
    model = make_model()
    optimizer = make_optimizer(model.parameters())
    for step in range(steps):
        inputs, labels = load_batch(step)
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimizer.step()
    return parameters_to_vector(model.parameters()).detach()


def train_with_server(workers: list, shards: list, slices: list, rounds: list[range]) -> Tensor:
    for steps in rounds:
        # The driver passes only references, so it submits a whole round without waiting.
        for step in steps:
            gradients = [worker.gradient_slices.remote(step, *slices) for worker in workers]
            slices = [
                shard.apply.remote(*(parts[index] for parts in gradients))
                for index, shard in enumerate(shards)
            ]
        weights = torch.cat(zray.get(slices))
        print(f"parameter server, step {steps.stop}: accuracy {accuracy(weights):.1%}", flush=True)
    return weights


def train_with_allreduce(workers: list, rounds: list[range]) -> Tensor:
    for steps in rounds:
        weights, *_replicas = zray.get([worker.train_replica.remote(steps) for worker in workers])
        print(f"allreduce, step {steps.stop}: accuracy {accuracy(weights):.1%}", flush=True)
    return weights


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=200)
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--target", type=float, default=0.85, help="the accuracy to reach")
    args = parser.parse_args()
    if args.steps < 1:
        parser.error("--steps must be at least 1")
    starts = range(0, args.steps, REPORT_STEPS)
    rounds = [range(start, min(start + REPORT_STEPS, args.steps)) for start in starts]

    zray.init(preload=["torch", "torch._dynamo"])  # Optimizers import _dynamo.
    torch.set_num_threads(1)  # The workers need the cores.
    slices = list(parameters_to_vector(make_model().parameters()).detach().chunk(SHARDS))
    shards = [Shard.remote(part) for part in slices]
    workers = [Worker.remote(rank, args.workers) for rank in range(args.workers)]
    zray.get([worker.join_group.remote() for worker in workers])
    zray.get([shard.__ray_ready__.remote() for shard in shards])
    print(f"ready: {len(workers)} workers and {len(shards)} shards", flush=True)

    expected_ref = train_in_one_process.remote(args.steps)
    results = [
        train_with_server(workers, shards, slices, rounds),
        train_with_allreduce(workers, rounds),
    ]
    difference = (torch.stack(results) - zray.get(expected_ref)).abs().max().item()
    score = min(accuracy(weights) for weights in results)
    print(f"result: accuracy {score:.1%}, within {difference:.1e} of one process", flush=True)
    if not difference <= TOLERANCE:  # NaN fails too.
        sys.exit(f"failed: the weights may differ by at most {TOLERANCE:g}")
    if score < args.target:
        sys.exit(f"failed: the target is {args.target:.1%}")


if __name__ == "__main__":
    main()
