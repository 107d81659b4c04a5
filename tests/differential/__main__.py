"""Runs random programs against zray and the reference, until one fails or the time is up."""

import argparse
import itertools
import random
import sys
import time

from tests.differential.runner import Case, run
from tests.link_modes import MODES


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.differential", description=__doc__)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--seed", type=int, help="the first seed (default: a random one)")
    parser.add_argument("--minutes", type=float, default=0, help="default: run one seed")
    parser.add_argument("--direct-links", choices=MODES, default="", help="default: by the seed")
    kinds = {"nargs": "+", "default": (), "metavar": "KIND"}
    parser.add_argument("--only", **kinds, help="run only these kinds of steps (see program.py)")
    parser.add_argument("--skip", **kinds, help="leave out these kinds of steps")
    args = parser.parse_args()
    deadline = time.monotonic() + 60 * args.minutes
    for seed in itertools.count(random.randrange(10**6) if args.seed is None else args.seed):
        start = time.monotonic()
        case = Case(seed, args.nodes, tuple(args.only), tuple(args.skip), args.direct_links)
        if report := run(case):
            sys.exit(report)
        print(f"seed {seed} passed in {time.monotonic() - start:.1f} s", flush=True)
        if time.monotonic() >= deadline:
            return


if __name__ == "__main__":
    main()
