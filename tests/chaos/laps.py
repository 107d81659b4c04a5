"""A deterministic program whose output must not depend on node failures.

In each lap, the driver and its tasks call journaled actors, some of which other nodes own. Tasks
derive arrays from much older ones, and the driver writes a key. Each lap prints its results and a
running digest. The program relies only on state that zray guarantees to recover.

Run it with ``python -m tests.chaos.laps ADDRESS --keys DIRECTORY --laps N``.
"""

import argparse
import hashlib
import json
import random
import time
from pathlib import Path
from typing import Any

import numpy as np

import zray
from tests import probes
from zray.errors import ActorDiedError
from zray.util import kv

GET_S = 120.0
ARRAY_ITEMS = 100_000
CHAIN = 8
"""The length of each chain of derived arrays."""
TASKS = 3
CALLS = 12
LOG_CHARACTERS = 6000


class _Account:
    """Sums amounts, and asserts that no caller's call is missing or repeated."""

    def __init__(self) -> None:
        self.total = 0
        self.next: dict[str, int] = {}

    def add(self, who: str, number: int, amount: int) -> int:
        expected = self.next.get(who, 0)
        assert number == expected, f"{who} sent call {number}, expected {expected}"
        self.next[who] = number + 1
        self.total += amount
        return number

    def read(self) -> int:
        return self.total


@zray.remote(num_cpus=0)
def _opened(options: dict[str, Any]) -> Any:
    """Create an account from a task, so that the task's node owns it."""
    account = Account.options(**options).remote()
    zray.get(account.read.remote())
    return account


@zray.remote(num_cpus=0.1, max_retries=-1)
def _pay(accounts: list[Any], who: str, first: int) -> int:
    """Call all accounts from a task."""
    refs = [
        account.add.remote(who, number, number)
        for number in range(first, first + CALLS)
        for account in accounts
    ]
    return sum(zray.get(refs))


@zray.remote(num_cpus=0.1, max_retries=-1)
def _grown(array: Any, step: int) -> Any:
    return np.roll(array, step) + step


@zray.remote(num_cpus=0.1, max_retries=-1)
def _begun() -> Any:
    return np.arange(ARRAY_ITEMS)


@zray.remote(num_cpus=0.1, max_retries=-1)
def _sum_of(array: Any) -> int:
    return int((array * np.arange(len(array))).sum() % 1_000_003)


@zray.remote(num_cpus=0.1, max_retries=-1)
def _submitted(step: int) -> list[Any]:
    """Submit nested tasks, so that this task's node owns the results."""
    refs = [grown.remote(begun.remote(), step + each) for each in range(2)]
    # Only this worker knows of a task that still waits for its argument.
    zray.wait(refs, num_returns=len(refs))
    return refs


begun: Any = _begun
Account: Any = zray.remote(num_cpus=0)(_Account)
opened: Any = _opened
pay: Any = _pay
grown: Any = _grown
sum_of: Any = _sum_of
submitted: Any = _submitted


class Program:
    """The state that is carried from one lap to the next."""

    def __init__(self) -> None:
        lasting = [{"recovery": each, "survives": "node"} for each in ("replay", "state")]
        self.accounts = [Account.options(**options).remote() for options in lasting]
        self.accounts += zray.get([opened.remote(options) for options in lasting], timeout=GET_S)
        self.chain: list[Any] = []
        self.digest = b""

    def lap(self, number: int) -> dict[str, Any]:
        """Run one lap, and return its results."""
        first = number * CALLS
        result: dict[str, Any] = {"lap": number}
        paid = [pay.remote(self.accounts, f"task {each}", first) for each in range(TASKS)]
        own = [
            account.add.remote("program", each, 1)
            for each in range(first, first + CALLS)
            for account in self.accounts
        ]
        if number % CHAIN == 0:
            self.chain = [zray.put(np.arange(ARRAY_ITEMS) + number)]
        self.chain.append(grown.remote(self.chain[-1], number))
        old = random.Random(number).choice(self.chain)
        result["old"] = zray.get(sum_of.remote(old), timeout=GET_S)
        refs = zray.get(submitted.remote(number), timeout=GET_S)
        result["submitted"] = zray.get([sum_of.remote(ref) for ref in refs], timeout=GET_S)
        result["replies"] = [*zray.get(paid, timeout=GET_S), sum(zray.get(own, timeout=GET_S))]
        totals = [account.read.remote() for account in self.accounts]
        result["totals"] = zray.get(totals, timeout=GET_S)
        result["brief"] = self._use_short_lived_actor(number)
        result["is_new"] = kv.put(f"lap {number}", b"done", namespace="laps", overwrite=False)
        self.digest = hashlib.sha256(self.digest + json.dumps(result).encode()).digest()
        return {**result, "all": self.digest.hex()[:16]}

    def _use_short_lived_actor(self, number: int) -> int:
        """Use an actor that dies with its node, and start over with a new one if it does."""
        while True:
            account = Account.options(recovery="replay").remote()
            calls = [account.add.remote("program", each, number) for each in range(CALLS)]
            try:
                zray.get(calls, timeout=GET_S)
                return int(zray.get(account.read.remote(), timeout=GET_S))
            except ActorDiedError:
                continue


def main() -> None:
    """Run laps and print a line for each."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("address")
    parser.add_argument("--keys")
    parser.add_argument("--laps", type=int, default=1 << 30)
    parser.add_argument("--seconds", type=float, default=1e9)
    parser.add_argument("--pause", type=float, default=0.0, help="seconds between laps")
    given = parser.parse_args()
    end = time.monotonic() + given.seconds
    with (
        zray.init(given.address, keys=given.keys, log_to_driver=False),
        # The log of the driver's own node is deleted with that node, but an open file stays
        # readable.
        Path(probes.node_directory(), "node.log").open() as log,
    ):
        try:
            _run(given, end)
        except BaseException as error:
            error.add_note(log.read()[-LOG_CHARACTERS:])
            raise


def _run(given: argparse.Namespace, end: float) -> None:
    program = Program()
    for number in range(given.laps):
        began = time.monotonic()
        if began > end:
            break
        result = program.lap(number)
        print(json.dumps({**result, "took_s": round(time.monotonic() - began, 2)}), flush=True)
        time.sleep(given.pause)


if __name__ == "__main__":
    main()
