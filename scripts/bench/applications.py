"""Applications: the PyTorch examples from launch to result, on zray and on Ray."""

import os
import shutil
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from scripts.bench.bench_node import NUM_CPUS, Bench
from scripts.bench.curve import Curve
from scripts.bench.ray_isolation import RAY_VARIABLE, isolated_command

TITLE = "Applications"
ABOUT = """Each PyTorch example runs once on zray and once on Ray, on a new node with
two CPUs. "Start" is the time from the launch of Python until the actors or workers are ready, and
"work" is the time from then until the result. The speedup is Ray's total time divided by zray's.

Both sides run the same source with the same arguments, except for the features that Ray's core
lacks. On Ray, each worker imports torch itself. PPO calls its rollout workers round robin, and its
learner syncs a `torch.save` checkpoint after each update. The policy server is an async actor that
batches requests, and its client calls it directly, without a gateway. Ape-X runs a fixed number of
updates, but the length of its evaluation episodes varies between runs. GRPO's optimizer syncs a
checkpoint as PPO's learner does, and both sides load the model from one downloaded folder."""
MODEL = "distilbert/distilgpt2"
PACKAGES = ("torch", "gymnasium", "transformers")
TIME_LIMIT_S = 900.0
EXAMPLES = Path(__file__).resolve().parents[2] / "docs" / "examples"


class Application(NamedTuple):
    title: str
    file: str
    arguments: str
    quick_arguments: str


APPLICATIONS = (
    Application(
        "evolution strategies",
        "evolution_strategies.py",
        "",
        "--generations 1 --pairs 10 --target 0",
    ),
    Application(
        "PPO", "ppo.py", "--iterations 12 --target 300", "--iterations 1 --workers 1 --target 0"
    ),
    Application(
        "data-parallel SGD", "data_parallel_sgd.py", "", "--steps 5 --workers 2 --target 0"
    ),
    # A missed deadline could end an episode early, and so reduce the work.
    Application("policy server", "policy_server.py", "--deadline 20", "--steps 10 --deadline 20"),
    # The score of Ape-X depends on timing, so it must not fail the benchmark.
    Application("Ape-X", "apex.py", "--target 0", "--updates 50 --explorers 1 --target 0"),
    Application("GRPO", "grpo.py", "", "--steps 1 --generators 1 --learners 1 --target 0"),
)


class Timing(NamedTuple):
    start_s: float
    work_s: float


def _timing(command: list[str], directory: Path) -> Timing:
    """Run a program in a new directory, and time its lines "ready:" and "result:"."""
    directory.mkdir()
    environment = os.environ | {"ZRAY_ADDRESS": "local", "ZRAY_NUM_CPUS": str(NUM_CPUS)}
    seen_s: dict[str, float] = {}
    launched = time.perf_counter()
    with subprocess.Popen(
        command, cwd=directory, env=environment, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        for line in process.stdout:
            seen_s[line.partition(":")[0]] = time.perf_counter() - launched
            print(line, end="", flush=True)  # The runner shows this output after a failure.
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return Timing(seen_s["ready"], seen_s["result"] - seen_s["ready"])


def _download_model(folder: Path) -> str:
    """Save the language model in a folder, because Ray runs without a network."""
    import transformers

    for kind in (transformers.AutoTokenizer, transformers.AutoModelForCausalLM):
        kind.from_pretrained(MODEL).save_pretrained(folder)
    os.sync()  # The first run must not pay for writing the model.
    return str(folder)


def _version(python: str, package: str) -> str | None:
    """Return the version of a package in the environment of `python`, without importing it."""
    program = f"from importlib.metadata import version; print(version({package!r}))"
    done = subprocess.run([python, "-I", "-c", program], capture_output=True, text=True)
    return None if done.returncode else done.stdout.strip()


def _reason_to_skip(ray_python: str) -> str | None:
    if not shutil.which(ray_python):
        return f"Set {RAY_VARIABLE} to a Python that has ray, {', '.join(PACKAGES)} and pyzmq."
    for python, where, packages in (
        (sys.executable, "zray's environment", PACKAGES),
        (ray_python, f"the environment of {RAY_VARIABLE}", ("ray", *PACKAGES, "pyzmq")),
    ):
        if missing := [package for package in packages if not _version(python, package)]:
            return f"Install {' and '.join(missing)} in {where}."
    return None


def measure(bench: Bench) -> list[Curve]:
    curve = Curve("applications", "From launch to result")
    ray_python = os.environ.get(RAY_VARIABLE, "")
    if reason := _reason_to_skip(ray_python):
        curve.add({"skipped": reason})
        return [curve]
    ray_python = os.path.abspath(shutil.which(ray_python) or ray_python)
    on_ray = [*isolated_command(ray_python, "ray_applications.py", bench.folder), str(NUM_CPUS)]
    for number, application in enumerate(APPLICATIONS):
        arguments = application.quick_arguments if bench.quick else application.arguments
        program = [str(EXAMPLES / application.file), *arguments.split()]
        if application.file == "grpo.py":
            program += ["--model", _download_model(bench.folder / "model")]
        ours = _timing([sys.executable, *program], bench.folder / f"zray-{number}")
        theirs = _timing([*on_ray, *program], bench.folder / f"ray-{number}")
        curve.add(
            {"application": application.title, "start s": ours.start_s, "work s": ours.work_s},
            {"Ray start s": theirs.start_s, "Ray work s": theirs.work_s},
            {"speedup": sum(theirs) / sum(ours)},
        )
    curve.note = (
        f"The aim is a speedup of at least 2. zray uses torch {_version(sys.executable, 'torch')}."
        f" Ray {_version(ray_python, 'ray')} uses torch {_version(ray_python, 'torch')}, and runs"
        f" without its dashboard, with the Python in `{RAY_VARIABLE}`, in a network namespace of"
        " its own."
    )
    return [curve]
