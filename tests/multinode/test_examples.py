"""Runs the programs of docs/examples briefly, on one node and on three."""

import os
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.leases import DEFAULT_LEASE_S
from tests.tiers import sweep
from zray.testing import Cluster

pytestmark = [
    pytest.mark.timeout(300),
    pytest.mark.skipif(find_spec("torch") is None, reason="the examples need torch"),
]
needs_transformers = pytest.mark.skipif(find_spec("transformers") is None, reason="GRPO needs it")
EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
SHORT_RUNS = {
    "ppo": "--iterations 3 --workers 3 --target 0",
    "evolution_strategies": "--generations 2 --pairs 20 --target 0",
    "apex": "--updates 100 --explorers 3 --target 0",
    "data_parallel_sgd": "--steps 20 --workers 3 --target 0.2",
    "policy_server": "--envs 8 --steps 50 --deadline 20",
}


@pytest.fixture(
    scope="module",
    params=[pytest.param(1, marks=pytest.mark.long), 3],
    ids=["one node", "three nodes"],
)
def address(own_nodes, request):
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        for _ in range(request.param):
            cluster.add_node(num_cpus=2, object_store_memory=256 << 20)
        yield cluster.address


def start(name, address, directory, *arguments):
    return subprocess.Popen(
        [sys.executable, EXAMPLES / f"{name}.py", *(arguments or SHORT_RUNS[name].split())],
        cwd=directory,
        env={**os.environ, "ZRAY_ADDRESS": address},
        stdout=subprocess.PIPE,
        text=True,
    )


def run(name, address, directory, *arguments):
    """Run an example, and return the text of its lines "ready:" and "result:"."""
    with start(name, address, directory, *arguments) as process:
        try:
            output, _ = process.communicate(timeout=600)
        finally:
            process.kill()
    assert process.returncode == 0, output
    ready, result = re.findall(r"^(?:ready|result): (.*)", output, re.MULTILINE)
    return ready, result


def test_every_example_has_a_short_run():
    # tests/netns/test_order_service.py runs the order service. GRPO has its own tests below.
    assert {path.stem for path in EXAMPLES.glob("*.py")} == {*SHORT_RUNS, "grpo", "order_service"}


@pytest.fixture(scope="module")
def results():
    """Return the result of each example's first uninterrupted run, which the tests fill in."""
    return {}


@pytest.mark.parametrize("name", sweep(SHORT_RUNS, in_ci=1))
def test_an_example_passes_its_own_check(name, address, results, tmp_path):
    _ready, result = run(name, address, tmp_path)
    if name in ("evolution_strategies", "ppo"):  # Their results do not depend on the cluster.
        assert results.setdefault(name, result) == result


@pytest.mark.long
@pytest.mark.slow
def test_ppo_resumes_after_a_kill_and_ends_with_the_same_weights(results, tmp_path_factory):
    expected = results.get("ppo") or run("ppo", "local", tmp_path_factory.mktemp("whole"))[1]
    directory = tmp_path_factory.mktemp("killed")
    with start("ppo", "local", directory) as process:
        try:
            assert any(line.startswith("iteration") for line in process.stdout)
        finally:
            process.kill()
    ready, result = run("ppo", "local", directory)
    assert re.fullmatch("the learner is at iteration [123]", ready)
    assert result == expected


def write_tiny_model(folder):
    """Write an untrained GPT-2 with 64 words, three of which earn a reward."""
    program = """
import sys, tokenizers, torch, transformers
words = ["good", "great", "fun", *map(str, range(61))]
vocabulary = tokenizers.models.WordLevel({word: n for n, word in enumerate(words)}, "0")
tokenizer = tokenizers.Tokenizer(vocabulary)
transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(sys.argv[1])
torch.manual_seed(0)
sizes = {"vocab_size": 64, "n_embd": 128, "n_layer": 3, "n_head": 2}
config = transformers.GPT2Config(**sizes, bos_token_id=4, eos_token_id=4)
transformers.GPT2LMHeadModel(config).save_pretrained(sys.argv[1])
"""
    subprocess.run([sys.executable, "-c", program, folder], check=True)
    return folder


@pytest.mark.long
@needs_transformers
def test_grpo_learns_and_resumes_in_a_cluster_after_a_kill(tmp_path):
    arguments = ("--model", write_tiny_model(tmp_path / "model"), "--target", "0.35")
    kill_grpo_after_two_steps(tmp_path, *arguments)
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        for _ in range(2):
            cluster.add_node(num_cpus=2, object_store_memory=256 << 20)
        ready, result = run("grpo", cluster.address, tmp_path, *arguments)
    assert int(ready.split()[-1]) >= 2
    assert float(result.split()[1]) < 0.3, "the first reward was near the target already"


@pytest.mark.network
@needs_transformers
@pytest.mark.long
@pytest.mark.timeout(1500)
def test_grpo_ends_with_the_same_weights_of_a_real_model_after_a_kill(tmp_path):
    _ready, expected = run("grpo", "local", tmp_path, "--directory", "whole")
    kill_grpo_after_two_steps(tmp_path, "--directory", "killed")
    assert run("grpo", "local", tmp_path, "--directory", "killed")[1] == expected


def kill_grpo_after_two_steps(directory, *arguments):
    with start("grpo", "local", directory, *arguments) as process:
        try:
            assert any(line.startswith("step 2:") for line in process.stdout)
        finally:
            process.kill()
