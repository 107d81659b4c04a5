"""Runs many seeds of the deterministic simulation in parallel.

Prints event counts, the number of seeds that passed, and the trace of the lowest failing seed. The
run continues after a failure, because the failure rate shows how rare a bug is.
"""

import argparse
import gc
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from tests.sim.bank import INGREDIENTS, simulate_bank
from tests.sim.crash_points import NODE_POINTS, SHARD_POINTS, WORKER_POINTS
from tests.sim.nodes_simulation import simulate_nodes
from tests.sim.one_crash import simulate_crash_point
from tests.sim.revival import RevivalSimulation
from tests.sim.simulation import SimulationFailedError, simulate
from tests.sim.system import import_all
from tests.sim.traffic import simulate_traffic
from tests.sim.voters import simulate_voters

SHOWN_MAX = 10


class Run(NamedTuple):
    """The result of one seed. `trace` is the trace of its failure, or "" if it passed."""

    seed: int
    events: int = 0
    trace: str = ""
    coverage: Counter[str] = Counter()


def run(simulate_seed: Callable[[int], Any], seed: int) -> Run:
    try:
        result = simulate_seed(seed)
        world = getattr(result, "world", result)
        return Run(seed, world.events, coverage=world.coverage)
    except SimulationFailedError as error:
        return Run(seed, trace="\n".join([str(error), *getattr(error, "__notes__", ())]))
    except Exception as error:
        return Run(seed, trace="".join(traceback.format_exception(error)))
    finally:
        gc.collect()


def _sweep_of(arguments: argparse.Namespace) -> Callable[[int], Any]:
    if arguments.voters is not None:
        return partial(simulate_voters, voters=arguments.voters)
    if arguments.revival is not None:
        return partial(simulate_nodes, nodes=arguments.revival, kind=RevivalSimulation)
    if arguments.shards:
        ingredients = [each for each in arguments.only if each not in arguments.without]
        return partial(simulate_bank, point=arguments.point, ingredients=ingredients)
    if arguments.point:
        return partial(simulate_crash_point, point=arguments.point)
    if arguments.traffic:
        return simulate_traffic
    if arguments.nodes is not None:
        return partial(simulate_nodes, nodes=arguments.nodes, tiny=not arguments.real_limits)
    return simulate


def _seeds(text: str) -> range:
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def main() -> int:
    """Run the requested seeds, and return 1 if any failed."""
    parser = argparse.ArgumentParser(prog="scripts/sim", description=__doc__)
    parser.add_argument("count", type=int, nargs="?", default=1000)
    parser.add_argument("--from", type=int, default=0, dest="first", metavar="SEED")
    parser.add_argument(
        "--seeds",
        type=_seeds,
        metavar="A-B",
        help="an inclusive range of seeds, instead of a count",
    )
    for option, what in (
        ("--nodes", "N nodes and the GCS"),
        ("--revival", "outages of N nodes with a detached actor"),
        ("--voters", "N Raft voters"),
    ):
        text = f"simulate {what} (without N, each seed chooses)"
        parser.add_argument(option, type=int, nargs="?", const=0, metavar="N", help=text)
    for option, what in (
        ("--shards", "a bank of keyed actors, with real drivers and workers"),
        ("--traffic", "bursts of calls and objects over full links, with real drivers and workers"),
        ("--real-limits", "the seeds of --nodes without tiny limits"),
    ):
        parser.add_argument(option, action="store_true", help=f"simulate {what}")
    parser.add_argument(
        "--point",
        choices=sorted({*WORKER_POINTS, *NODE_POINTS, *SHARD_POINTS}),
        metavar="NAME",
        help="crash journaled actors, or with --shards the shards, only at this point",
    )
    for option, default, text in (
        ("--only", INGREDIENTS, f"the ingredients of --shards, among {', '.join(INGREDIENTS)}"),
        ("--without", (), "the ingredients that --shards leaves out"),
    ):
        parser.add_argument(
            option, nargs="+", choices=INGREDIENTS, default=default, metavar="NAME", help=text
        )
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count(), help="the number of parallel processes"
    )
    arguments = parser.parse_args()
    seeds = arguments.seeds or range(arguments.first, arguments.first + arguments.count)
    # Garbage collection took half of the time. Freeze the imported objects, and collect only after
    # each run.
    import_all()
    gc.collect()
    gc.freeze()
    gc.disable()
    started, events, failed = time.monotonic(), 0, []
    coverage: Counter[str] = Counter()
    with multiprocessing.Pool(min(arguments.jobs, len(seeds))) as pool:
        each = partial(run, _sweep_of(arguments))
        for one in pool.imap_unordered(each, seeds, chunksize=8):
            events += one.events
            coverage += one.coverage
            if one.trace:
                failed.append((one.seed, one.trace))
    if failed:
        print(min(failed)[1], file=sys.stderr)
        print("failed seeds:", *sorted(seed for seed, _trace in failed)[:SHOWN_MAX])
    for what in sorted(coverage):
        print(f"{coverage[what]:10} {what}")
    print(
        f"{len(seeds) - len(failed)} of {len(seeds)} seeds passed: {events} events in"
        f" {time.monotonic() - started:.0f} s"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
