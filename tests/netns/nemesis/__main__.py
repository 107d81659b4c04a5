"""Checks names, kv and actor calls on separate hosts, during random network faults and reboots."""

import argparse
import sys
import time
from dataclasses import asdict

from tests.link_modes import MODES
from tests.netns.nemesis.runner import FAULTS, Settings, running
from tests.netns.network import reason_for_none


def main() -> None:
    """Run rounds of faults until the time is up or the model finds a violation."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1800.0)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, help="repeat a round of these")
    for name, default in asdict(Settings()).items():
        flag = "--" + name.replace("_", "-")
        choices = MODES if name == "direct_links" else None
        parser.add_argument(
            flag, type=type(default), default=default, choices=choices, help=f"default: {default}"
        )
    given = vars(parser.parse_args())
    if reason := reason_for_none():
        sys.exit(reason)
    ends_at, faults = time.monotonic() + given.pop("seconds"), given.pop("faults")
    with running(Settings(**given)) as nemesis:
        while time.monotonic() < ends_at:
            if faults:
                nemesis.round(*faults)
            else:
                nemesis.random_round()
    print("no guarantee was broken")


if __name__ == "__main__":
    main()
