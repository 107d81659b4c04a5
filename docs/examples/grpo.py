"""GRPO post-training: a language model learns to continue reviews with praise.

Generators sample a group of completions for each prompt. A completion's advantage is its reward,
normalized within its group. Data-parallel learners compute the gradients of their groups, and a
durable optimizer applies the sum. Its new weights are one object, which each node fetches once.

Only the optimizer has state, so a killed run resumes and ends with the same weights as an
uninterrupted one. Delete the run's directory to start over.
"""

import argparse
import re
import sys
import zlib
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import torch
import transformers
from torch import Tensor, nn

import zray

PROMPTS = ("I thought the movie was", "The food here is", "This book is really", "Our trip was")
PRAISE = {"good", "great", "amazing", "fun", "beautiful", "wonderful", "awesome", "best", "love"}
GROUP_SIZE, NEW_TOKENS = 8, 12
TRAINED_BLOCKS = 2  # The other weights stay frozen, so that two cores are enough.
LEARNING_RATE, KL_WEIGHT = 3e-4, 0.02
STATELESS = {"max_restarts": 3, "max_task_retries": 3, "scheduling_strategy": "SPREAD"}

Weights = dict[str, Tensor]


class Group(NamedTuple):
    """The completions of one prompt."""

    tokens: Tensor
    rewards: Tensor
    best_text: str


def reward(text: str) -> float:
    """Return 1 for three different words of praise, and less for fewer."""
    return min(len(PRAISE.intersection(re.findall(r"\w+", text.lower()))) / 3, 1.0)


class Policy:
    """The pretrained model. Each call brings the trained weights, which it reads in place."""

    def __init__(self, name: str) -> None:
        transformers.logging.disable_progress_bar()
        self.tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        self.model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        self.model.requires_grad_(False)
        # The model's own settings would bias the samples, and end them at different lengths.
        self.model.generation_config = transformers.GenerationConfig()

    def initial_weights(self) -> Weights:
        blocks = next(each for each in self.model.modules() if isinstance(each, nn.ModuleList))
        trained = set(blocks[-TRAINED_BLOCKS:].parameters())
        return {name: each.data for name, each in self.model.named_parameters() if each in trained}


@zray.remote(**STATELESS)
class Generator(Policy):
    """Samples completions, and scores them."""

    def sample(self, weights: Weights, prompt: str, seed: int) -> Group:
        torch.manual_seed(seed)
        self.model.load_state_dict(weights, strict=False, assign=True)
        inputs = self.tokenizer([prompt] * GROUP_SIZE, return_tensors="pt")
        tokens = self.model.generate(**inputs, max_new_tokens=NEW_TOKENS, do_sample=True, top_k=0)
        texts = self.tokenizer.batch_decode(tokens[:, -NEW_TOKENS:])
        rewards = torch.tensor([reward(text) for text in texts])
        return Group(tokens, rewards, prompt + max(texts, key=reward))


@zray.remote(**STATELESS)
class Learner(Policy):
    """Computes the gradient of its share of each step's groups."""

    def _log_probs(self, weights: Weights, tokens: Tensor) -> Tensor:
        output = torch.func.functional_call(self.model, weights, tokens[:, :-1])
        logits = output.logits[:, -NEW_TOKENS:]
        return logits.log_softmax(dim=-1).gather(-1, tokens[:, -NEW_TOKENS:, None]).squeeze(-1)

    def gradient(self, weights: Weights, *groups: Group) -> Weights:
        weights = {name: each.detach().requires_grad_() for name, each in weights.items()}
        for tokens, rewards, _text in groups:
            advantages = (rewards - rewards.mean()) / (rewards.std() + 1e-4)
            log_probs = self._log_probs(weights, tokens)
            log_ratio = self._log_probs({}, tokens) - log_probs  # {} selects the pretrained model.
            divergence = log_ratio.exp() - log_ratio - 1
            # A sample serves one update, so the importance ratio is 1 and needs no clipping.
            loss = KL_WEIGHT * divergence - advantages[:, None] * log_probs
            (loss.mean() / len(PROMPTS)).backward()
        return {name: each.grad for name, each in weights.items()}


class Optimizer:
    """The state of a run: the trained weights, Adam's moments, and each step's mean reward."""

    def __init__(self, model: str, weights: Weights) -> None:
        self.model, self.rewards = model, []
        self.parameters = {name: nn.Parameter(each.clone()) for name, each in weights.items()}
        self.adam = torch.optim.Adam(self.parameters.values(), lr=LEARNING_RATE)

    def progress(self) -> tuple[str, list[float]]:
        return self.model, self.rewards

    def weights(self) -> Weights:
        return {name: each.detach() for name, each in self.parameters.items()}

    def update(self, mean_reward: float, *gradients: Weights) -> Weights:
        for name, parameter in self.parameters.items():
            parameter.grad = sum(each[name] for each in gradients)
        nn.utils.clip_grad_norm_(self.parameters.values(), 1.0)
        self.adam.step()
        self.adam.zero_grad()
        self.rewards.append(mean_reward)
        return self.weights()


def start_optimizer(directory: Path, *arguments):
    """Create the optimizer, or resume the one in the directory. Another model is refused."""
    durable = zray.remote(name="optimizer", recovery="state", durable=directory)
    return durable(Optimizer).remote(*arguments)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    counts = range(1, len(PROMPTS) + 1)
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a folder")
    parser.add_argument("--steps", type=int, default=15)
    parser.add_argument("--generators", type=int, default=2, choices=counts)
    parser.add_argument("--learners", type=int, default=2, choices=counts)
    parser.add_argument("--target", type=float, default=0.5, help="the reward to reach")
    parser.add_argument("--directory", type=Path, default=Path("runs/grpo"))
    args = parser.parse_args()
    if args.steps < 1:
        parser.error("--steps must be at least 1")

    zray.init(preload=["torch", "transformers.modeling_utils"])
    generators = [Generator.remote(args.model) for _ in range(args.generators)]
    learners = [Learner.remote(args.model) for _ in range(args.learners)]
    zray.get([actor.__ray_ready__.remote() for actor in generators + learners])
    optimizer = start_optimizer(args.directory, args.model, learners[0].initial_weights.remote())
    _model, rewards = zray.get(optimizer.progress.remote())
    print(f"ready: the optimizer is at step {len(rewards)}", flush=True)

    weights = optimizer.weights.remote()
    for step in range(len(rewards), args.steps):
        groups = [
            generators[seed % len(generators)].sample.remote(weights, prompt, seed)
            for seed, prompt in enumerate(PROMPTS, step * len(PROMPTS))
        ]
        gradients = [
            learner.gradient.remote(weights, *groups[rank :: len(learners)])
            for rank, learner in enumerate(learners)
        ]
        samples = zray.get(groups)
        rewards.append(fmean(group.rewards.mean().item() for group in samples))
        weights = optimizer.update.remote(rewards[-1], *gradients)
        zray.get(weights)  # The step is on disk before it is reported.
        print(f"step {step + 1}: reward {rewards[-1]:.2f}, {samples[0].best_text!r}", flush=True)

    checksum = zlib.crc32(b"".join(each.numpy().tobytes() for each in zray.get(weights).values()))
    score = fmean(rewards[-3:])
    print(f"result: reward {rewards[0]:.2f} to {score:.2f}, weights {checksum:08x}", flush=True)
    if score < args.target:
        sys.exit(f"failed: the target is {args.target:.2f}")


if __name__ == "__main__":
    main()
