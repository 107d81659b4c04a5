"""A program that uses names, kv and actors until it reads a line, and logs each operation.

It sets no timeout, because every wait must end after the network has healed. It is copied to each
host, and imports nothing from the tests.
"""

import json
import os
import random
import select
import sys
import threading
import time
import traceback
import uuid
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import zray
from zray import errors
from zray.util import kv

CONTESTED = "contested"
"""The name whose actor the clients kill, so that they keep racing for it."""
PAUSE_S = 0.15
BATCH_CALLS = 10
FLOOD_CALLS, FLOOD_BYTES = 100, 50_000
NODE_ERRORS = (errors.NodeDiedError, errors.NodeStartError)


class Plan(NamedTuple):
    """What one client does. ``mode`` is "work", "flood", or "audit" for one pass over all."""

    name: str
    mode: str
    hosts: list[str]
    keys: list[str]


def shared_clock() -> float:
    """Return the monotonic time without this host's offset, which all hosts can compare."""
    _clock, offset_s, *_ = Path("/proc/self/timens_offsets").read_text().split()
    return time.monotonic() - int(offset_s)


@zray.remote(num_cpus=0, isolation="process")
class Counter:
    """Numbers its calls. It never restarts."""

    def __init__(self) -> None:
        self.instance, self.born_at = uuid.uuid4().hex[:8], shared_clock()
        self.tokens: set[str] = set()

    def add(self, token: str, _payload: bytes = b"") -> dict[str, Any]:
        assert token not in self.tokens, f"{token} has arrived twice"
        self.tokens.add(token)
        times = {"born_at": self.born_at, "ran_at": shared_clock()}
        return {"instance": self.instance, "count": len(self.tokens), "token": token, **times}


@zray.remote(num_cpus=0)
class Ledger:
    """A durable list that does not deduplicate."""

    def __init__(self) -> None:
        self.tokens: list[str] = []

    def append(self, token: str) -> int:
        self.tokens.append(token)
        return len(self.tokens) - 1

    def read(self) -> list[str]:
        return self.tokens


class Client:
    """The workloads of one program. Each runs in a thread, so that a wait holds up no other."""

    def __init__(self, plan: Plan) -> None:
        self.plan, self.stopping = plan, threading.Event()
        self._numbers = count()
        self._log = os.open(f"{plan.name}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        self._private: dict[str, Any] = {}
        self._ledger: Any = None

    def _write(self, **row: Any) -> None:
        os.write(self._log, json.dumps(row).encode() + b"\n")

    def perform(self, kind: str, subject: str, action: Callable[[str], Any]) -> None:
        """Log an operation's invocation and its outcome. ``action`` gets a unique token."""
        token = f"{self.plan.name}.{next(self._numbers)}"
        self._write(token=token, kind=kind, subject=subject, begin=shared_clock())
        try:
            self._write(token=token, result=action(token), end=shared_clock())
        except errors.ClusterError as error:
            self._write(token=token, error=f"{type(error).__name__}: {error}")
            if isinstance(error, NODE_ERRORS):
                self.stopping.set()

    def use_kv(self, kind: str, key: str) -> None:
        actions = {
            "get": lambda _token: (kv.get(key) or b"").decode() or None,
            "put": lambda token: kv.put(key, token.encode()),
            "add": lambda token: kv.put(key, token.encode(), overwrite=False),
            "delete": lambda _token: kv.delete(key),
        }
        self.perform(kind, key, actions[kind])

    def use_random_key(self, rng: random.Random) -> None:
        kind = rng.choice(("get", "get", "put", "add", "delete"))
        self.use_kv(kind, rng.choice(self.plan.keys))

    def call_by_name(self, name: str, rng: random.Random) -> None:
        """Call a named counter. One that has the name of a host runs there."""

        def call(token: str) -> list[Any]:
            resources = {name: 0.01} if name in self.plan.hosts else {}
            options = {"lifetime": "detached", "get_if_exists": True, "resources": resources}
            actor = Counter.options(name=name, **options).remote()
            reply = zray.get(actor.add.remote(f"{token}/0"))
            if name == CONTESTED and rng.random() < 0.05:
                zray.kill(actor)
            return [reply]

        self.perform("named", name, call)

    def call_in_a_batch(self, host: str, _rng: random.Random) -> None:
        """Send calls to this program's own counter on a host, without waiting between them."""
        calls, size = (FLOOD_CALLS, FLOOD_BYTES) if self.plan.mode == "flood" else (BATCH_CALLS, 0)

        def call(token: str) -> list[Any]:
            actor = (
                self._private.pop(host, None) or Counter.options(resources={host: 0.01}).remote()
            )
            replies = zray.get(
                [actor.add.remote(f"{token}/{n}", bytes(size)) for n in range(calls)]
            )
            self._private[host] = actor
            return replies

        self.perform("batch", host, call)

    def _call_ledger(self, method: str, *arguments: str) -> Any:
        options = {
            "lifetime": "detached",
            "durable": True,
            "survives": "node",
            "recovery": "replay",
        }
        ledger, self._ledger = self._ledger, None
        ledger = ledger or Ledger.options(name="ledger", get_if_exists=True, **options).remote()
        result = zray.get(getattr(ledger, method).remote(*arguments))
        self._ledger = ledger
        return result

    def append(self, _rng: random.Random) -> None:
        self.perform("append", "ledger", partial(self._call_ledger, "append"))

    def audit(self, rng: random.Random) -> None:
        for key in self.plan.keys:
            self.use_kv("get", key)
        for host in self.plan.hosts:
            self.call_by_name(host, rng)
        self.call_by_name("anywhere", rng)
        self.perform("read", "ledger", lambda _token: self._call_ledger("read"))

    def _repeat(self, step: Callable[[random.Random], None], rng: random.Random) -> None:
        step(rng)
        while not self.stopping.wait(rng.uniform(0, 2 * PAUSE_S)):
            step(rng)

    def work(self, rng: random.Random) -> None:
        names = ("anywhere", CONTESTED, rng.choice(self.plan.hosts))
        steps = [partial(self.call_in_a_batch, rng.choice(self.plan.hosts))]
        if self.plan.mode == "work":
            steps += [self.use_random_key, self.append]
            steps += [partial(self.call_by_name, name) for name in names]
        threads = [
            threading.Thread(target=self._repeat, args=(step, random.Random(rng.random())))
            for step in steps
        ]
        for thread in threads:
            thread.start()
        select.select([sys.stdin], [], [])
        self.stopping.set()
        for thread in threads:
            thread.join()


def crash(failure: threading.ExceptHookArgs) -> None:
    traceback.print_exception(failure.exc_value)
    os._exit(1)


def main() -> None:
    threading.excepthook = crash
    plan = Plan(*json.loads(sys.argv[1]))
    client, rng = Client(plan), random.Random(plan.name)
    address = os.environ.get("ZRAY_ADDRESS", "auto")
    print("started")
    client.perform("init", "", lambda _token: bool(zray.init(address, namespace="nemesis")))
    if zray.is_initialized():
        (client.audit if plan.mode == "audit" else client.work)(rng)


if __name__ == "__main__":
    main()
