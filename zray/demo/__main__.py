"""The demo's driver, which trains a CartPole policy with tasks and an actor.

In each generation, rollout tasks play episodes, nested tasks evaluate the policy, and a learner
actor improves it. The order in which tasks finish never reaches the learner, so a seed determines
the learning curve.
"""

import contextlib
import os
import time
from collections.abc import Generator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console

import zray

if None in map(find_spec, ("gymnasium", "matplotlib")):
    raise SystemExit("The demonstration needs two packages: pip install gymnasium matplotlib")
from zray.demo.learner import Learner
from zray.demo.plot import Generation, draw, write_csv
from zray.demo.policy import Array, digest
from zray.demo.progress import Display
from zray.demo.rollout import Trajectory, evaluate, evaluation_seeds, rollout, training_seeds

EVALUATION_EPISODES = 100
EXIT_NOT_SOLVED = 1
EXIT_INTERRUPTED = 130

HELP = """Train a CartPole-v1 policy with tasks and an actor, and draw its learning curve.

A generation is one policy: every rollout is a task, 100 fresh evaluation episodes are nested
tasks, and a learner actor turns the rollouts into the next policy. The run ends when the
evaluation mean reaches the target. The same seed gives the same curve with any number of workers
and nodes.

Exit code: 0 solved, 1 not solved, 2 wrong options, 130 interrupted.
"""

EXAMPLES = """Examples:

\b
  python -m zray.demo                              solve it, with every CPU
  python -m zray.demo --seed 7 --workers 1         another curve, on one CPU
  python -m zray.demo --nodes 3                    over three nodes, all on this machine
  python -m zray.demo --target 300 --out /tmp/run  stop early, write elsewhere
  python -m zray.demo --generations-max 5          a short run: exit code 1, not solved
"""


@dataclass(frozen=True, slots=True)
class Plan:
    """The training settings, none of which depend on the machine."""

    seed: int
    target: float
    episodes: int
    generations_max: int


def play_generation(
    plan: Plan, number: int, weights: zray.ObjectRef[Array], display: Display
) -> tuple[Generation, list[zray.ObjectRef[Trajectory]]]:
    """Play one generation with the policy `weights`, and return its statistics and rollouts."""
    # Submit the evaluation first: it takes longest, and the rollouts fill its gaps.
    evaluation = evaluate.remote(weights, evaluation_seeds(plan.seed, number, EVALUATION_EPISODES))
    rollouts = [
        rollout.remote(weights, seed) for seed in training_seeds(plan.seed, number, plan.episodes)
    ]
    display.begin(number, plan.episodes)
    pending: list[zray.ObjectRef[Any]] = [evaluation, *rollouts]
    while pending:
        # Show each result as it arrives. Short episodes finish first.
        ready, pending = zray.wait(pending, num_returns=1)
        for ref in ready:
            if ref == evaluation:
                display.evaluated(_mean(zray.get(evaluation)))
            else:
                display.rollout_finished(len(zray.get(ref).rewards))
    # From here on, use the results in seed order, which makes the curve reproducible.
    trajectories = zray.get(rollouts)
    returns = [float(trajectory.rewards.sum()) for trajectory in trajectories]
    row = Generation(
        generation=number,
        steps=sum(len(trajectory.rewards) for trajectory in trajectories),
        return_mean=_mean(returns),
        return_min=min(returns),
        return_max=max(returns),
        evaluation_mean=_mean(zray.get(evaluation)),
        policy=digest(zray.get(weights)),
    )
    return row, rollouts


def train(plan: Plan, display: Display, curve: list[Generation]) -> bool:
    """Train until solved or out of generations, appending to `curve`. Return whether solved."""
    learner = Learner.remote(plan.seed)
    weights = learner.weights.remote()
    for number in range(plan.generations_max):
        row, rollouts = play_generation(plan, number, weights, display)
        curve.append(row)
        display.end(row)
        if row.evaluation_mean >= plan.target:
            return True
        # Pass the rollouts as refs. The next generation's tasks wait for the new policy, so the
        # driver does not have to.
        weights = learner.improve.remote(*rollouts)
    return False


def main(
    seed: Annotated[
        int, typer.Option(ge=0, description="Random seed. The same seed gives the same curve.")
    ] = 0,
    workers: Annotated[
        int | None,
        typer.Option(
            ge=1, description="CPUs per node, with one worker process each.", show_default="all"
        ),
    ] = None,
    nodes: Annotated[
        int,
        typer.Option(
            ge=1, description="Nodes to run on, all on this machine; they share its CPUs."
        ),
    ] = 1,
    episodes: Annotated[int, typer.Option(ge=2, description="Rollouts in a generation.")] = 64,
    target: Annotated[
        float, typer.Option(ge=1, le=500, description="Evaluation mean that counts as solved.")
    ] = 475.0,
    generations_max: Annotated[
        int, typer.Option(ge=1, description="Give up after this many generations.")
    ] = 200,
    out: Annotated[
        Path, typer.Option(file_okay=False, description="Directory for the plot and the CSV file.")
    ] = Path("demo-out"),
) -> None:
    """Train on freshly started local nodes, and report the result."""
    try:
        out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise typer.BadParameter(f"cannot make {out}: {error}", param_hint="--out") from error
    plan = Plan(seed, target, episodes, generations_max)
    console = Console()
    curve: list[Generation] = []
    started_s = time.monotonic()
    try:
        with running(nodes, workers), Display(console, target=target) as display:
            solved = train(plan, display, curve)
    except KeyboardInterrupt:
        console.print(f"Interrupted after {_generations(len(curve))}; nothing is written.")
        raise typer.Exit(EXIT_INTERRUPTED) from None
    report(plan, curve, out, console, solved=solved, elapsed_s=time.monotonic() - started_s)
    if not solved:
        raise typer.Exit(EXIT_NOT_SOLVED)


@contextlib.contextmanager
def running(nodes: int, workers: int | None) -> Generator[None]:
    """Start the nodes and connect to the first one. Stop them all on exit."""
    if nodes == 1:
        with zray.init(num_cpus=workers):
            yield
        return
    from zray.testing import Cluster

    # By default, the nodes share the machine's CPUs equally.
    num_cpus = workers or max(1, len(os.sched_getaffinity(0)) // nodes)
    with Cluster() as cluster:
        for _ in range(nodes):
            cluster.add_node(num_cpus=num_cpus)
        with zray.init(cluster.address):
            yield


def report(
    plan: Plan,
    curve: list[Generation],
    out: Path,
    console: Console,
    *,
    solved: bool,
    elapsed_s: float,
) -> None:
    """Write the CSV file and the plot into `out`, and print a summary."""
    outcome = "Solved in" if solved else "Not solved after"
    summary = f"{outcome} {_generations(len(curve))}"
    picture = draw(
        curve, out, target=plan.target, title=f"CartPole-v1, seed {plan.seed}: {summary.lower()}"
    )
    numbers = write_csv(curve, out)
    console.print(
        f"{summary}, {elapsed_s:.1f} s: mean return {curve[-1].evaluation_mean:.1f} "
        f"over {EVALUATION_EPISODES} evaluation episodes (target {plan.target:g}).",
        style="bold green" if solved else "bold yellow",
        highlight=False,
        soft_wrap=True,
    )
    console.print(f"Picture: {picture}", highlight=False, soft_wrap=True)
    console.print(f"Numbers: {numbers}", highlight=False, soft_wrap=True)


def _generations(count: int) -> str:
    return "1 generation" if count == 1 else f"{count} generations"


def _mean(values: list[float]) -> float:
    return sum(values) / len(values)


if __name__ == "__main__":
    app = typer.Typer(add_completion=False, rich_markup_mode=None)
    app.command(description=HELP, epilog=EXAMPLES)(main)
    app(prog_name="python -m zray.demo")
