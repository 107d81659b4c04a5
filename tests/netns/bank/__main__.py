"""Moves money between actors and keys during random faults, and checks that none is lost."""

import argparse
import sys
import time
from contextlib import closing, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory

from tests import link_modes
from tests.netns.bank.checker import FAULTS, INGREDIENTS, Checker
from tests.netns.bank.cluster import Cluster
from tests.netns.failed_runs import keeping_logs
from tests.netns.network import reason_for_none


def main() -> None:
    """Run rounds of faults until the time is up or the oracle finds a violation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1800.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--rate", type=float, default=30.0, help="transfers per second")
    parser.add_argument("--grace", type=float, default=10.0, help="the grace period in seconds")
    parser.add_argument("--bound", type=float, default=60.0, help="seconds allowed for a recovery")
    parser.add_argument("--sole-voter", action="store_true", help="make the head the only voter")
    parser.add_argument(
        "--direct-links", choices=link_modes.MODES, default="first", help="default: first"
    )
    parser.add_argument("--faults", nargs="+", choices=FAULTS, help="repeat a round of these")
    for option, default, text in (
        ("--only", INGREDIENTS, f"the ingredients, among {', '.join(INGREDIENTS)}"),
        ("--without", (), "the ingredients to leave out"),
    ):
        parser.add_argument(
            option, nargs="+", choices=INGREDIENTS, default=default, metavar="NAME", help=text
        )
    parser.add_argument("--folder", help="an empty directory for all files (default: temporary)")
    given = parser.parse_args()
    if reason := reason_for_none():
        sys.exit(reason)
    with (
        link_modes.applied(given.direct_links),
        nullcontext(given.folder) if given.folder else TemporaryDirectory(prefix="zrb") as name,
    ):
        cluster = Cluster(Path(name), grace_s=given.grace, has_voters=not given.sole_voter)
        ingredients = [each for each in given.only if each not in given.without]
        checker = Checker(
            cluster, given.seed, rate=given.rate, bound_s=given.bound, ingredients=ingredients
        )
        with keeping_logs(Path(name), f"bank-seed{given.seed}"), closing(checker):
            checker.open()
            started_at = time.monotonic()
            try:
                while time.monotonic() - started_at < given.seconds:
                    if given.faults:
                        checker.round(*given.faults)
                    else:
                        checker.random_round()
            finally:
                print(f"{time.monotonic() - started_at:.0f} s, seed {given.seed}")
                print(checker.summary(), flush=True)
    print("nothing was lost or doubled")


if __name__ == "__main__":
    main()
