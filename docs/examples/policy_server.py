"""A policy server: batched inference with deadlines, for clients that have only ZeroMQ.

The client simulates many CartPole environments, and asks for one action at a time for each. A
gateway turns each request into an actor call, and the actor answers the queued calls with one
forward pass. A request that misses its deadline is dropped, and its environment repeats its last
action. The class Client uses neither zray nor torch, and could be written in any language.
"""

import argparse
import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator

import gymnasium
import msgpack
import torch
import zmq
from torch import nn

import zray

BATCH_SIZE, BATCH_WAIT_S = 32, 0.001


def train_policy() -> nn.Module:
    """Fit a network to a linear controller. A real server would load a checkpoint instead."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 256), nn.Tanh(), nn.Linear(256, 2))
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)
    for _ in range(300):
        observations = 0.3 * torch.randn(256, 4)
        actions = (observations @ torch.tensor([0.1, 0.5, 3.0, 1.0]) > 0).long()
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(observations), actions).backward()
        optimizer.step()
    return model.eval()


class Policy:
    """Chooses the actions for a batch of requests in one forward pass."""

    def __init__(self) -> None:
        self.model = train_policy()
        self.requests = self.batches = 0

    @zray.method(batch_size=BATCH_SIZE, batch_wait=BATCH_WAIT_S)
    def act(self, observation: list[list[float]]) -> list[int]:
        """Each caller passes one observation and gets one action. This method sees the batch."""
        self.requests += len(observation)
        self.batches += 1
        with torch.inference_mode():
            return self.model(torch.tensor(observation)).argmax(dim=1).tolist()

    def mean_batch_size(self) -> float:
        return self.requests / max(self.batches, 1)


@contextlib.contextmanager
def serve(endpoint: str) -> Iterator[zray.actor.ActorHandle]:
    """Run the actor, and a gateway that exports its method act."""
    namespace = f"policy-server-{uuid.uuid4().hex}"  # Several runs can share a cluster.
    context = zray.init(namespace=namespace, preload=["torch", "torch._dynamo"])
    policy = zray.remote(Policy).options(name="policy", num_cpus=1).remote()
    # This is `zray-node gateway`, which a deployment runs as a service of its own.
    command = [sys.executable, "-m", "zray.cli", "gateway", "--bind", endpoint]
    command += ["--export", "policy.act", "--namespace", namespace]
    command += ["--address" if context.address.startswith("zray://") else "--dir", context.address]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as gateway:
        try:
            if not gateway.stdout.readline():  # The gateway prints a line when it is listening.
                sys.exit("failed: the gateway did not start")
            zray.get(policy.__ray_ready__.remote())
            yield policy
        finally:
            gateway.terminate()


class Client:
    """Speaks the gateway's protocol (docs/reference/gateway.md), with many requests in flight."""

    def __init__(self, endpoint: str) -> None:
        self.socket = zmq.Context.instance().socket(zmq.DEALER)
        self.socket.linger = 0
        self.socket.rcvtimeo = 30_000  # recv raises zmq.Again if the gateway is gone.
        self.socket.connect(endpoint)
        self.sent_at: dict[int, float] = {}
        self.latencies: list[float] = []

    def request(self, number: int, observation: list[float], deadline_s: float) -> None:
        target = f"policy.act?timeout={deadline_s:f}".encode()
        self.sent_at[number] = time.perf_counter()
        self.socket.send_multipart([b"ZR1", b"%d" % number, target, msgpack.packb([observation])])

    def reply(self) -> tuple[int, int | None]:
        """Return the number of a request and its action, or None if it has missed its deadline."""
        _version, number, status, packed = self.socket.recv_multipart()
        self.latencies.append(time.perf_counter() - self.sent_at.pop(int(number)))
        value = msgpack.unpackb(packed)
        if status == b"ok":
            return int(number), value
        if value["type"] == "DeadlineExceededError":
            return int(number), None
        raise RuntimeError(f"{value['type']}: {value['message']}")


def play(client: Client, count: int, steps: int, deadline_s: float) -> tuple[float, int]:
    """Play `count` episodes at once. Return the mean return and the number of missed deadlines."""
    envs = [gymnasium.make("CartPole-v1", max_episode_steps=steps) for _ in range(count)]
    actions, total, missed = [0] * count, 0.0, 0
    for number, env in enumerate(envs):
        client.request(number, env.reset(seed=number)[0].tolist(), deadline_s)
    while client.sent_at:
        number, action = client.reply()
        if action is None:
            missed += 1
        else:
            actions[number] = action
        observation, reward, terminated, truncated, _ = envs[number].step(actions[number])
        total += float(reward)
        if not (terminated or truncated):
            client.request(number, observation.tolist(), deadline_s)
        if len(client.latencies) % 4000 == 0:
            print(f"{len(client.latencies)} replies, {missed} missed deadlines", flush=True)
    return total / count, missed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--envs", type=int, default=64, help="concurrent episodes")
    parser.add_argument("--steps", type=int, default=300, help="the length of a perfect episode")
    parser.add_argument("--deadline", type=float, default=0.25, help="seconds for each request")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as directory:
        endpoint = f"ipc://{directory}/gateway"
        with serve(endpoint) as policy:
            print(f"ready: the gateway listens on {endpoint}", flush=True)
            client = Client(endpoint)
            score, missed = play(client, args.envs, args.steps, args.deadline)
            batch_size = zray.get(policy.mean_batch_size.remote())
            median_ms = 1000 * statistics.median(client.latencies)
            client.request(0, [0.0] * 4, deadline_s=1e-6)  # No server can meet this deadline.
            _number, late_action = client.reply()
            print(
                f"result: mean return {score:.1f} of {args.steps}, {missed} missed deadlines,"
                f" median latency {median_ms:.1f} ms, mean batch size {batch_size:.1f}",
                flush=True,
            )
    if score < 0.9 * args.steps:
        sys.exit(f"failed: the target is {0.9 * args.steps:g}")
    if late_action is not None:
        sys.exit("failed: the server answered a request after its deadline")


if __name__ == "__main__":
    main()
