"""Key-value clients that record their operations for the linearizability check.

``python -m tests.chaos.clients DIRECTORY FILE SEED`` uses the node in DIRECTORY from several
threads until stdin closes, and reconnects if the node dies. Each line of FILE is an operation of
tests/history.py. All clients share a few keys, which change with each time window. A failed
operation is recorded as unanswered, because it may have taken effect.
"""

import argparse
import json
import random
import sys
import threading
import time
from itertools import count
from math import inf
from typing import Any, TextIO

import zray
from tests.history import Operation
from zray.errors import ClusterError, GcsError
from zray.util import kv

WINDOW_S = 10.0
KEYS = 3
RETRY_S = 0.1


def window_of(operation: Operation) -> int:
    """Return the time window in which an operation started."""
    return int(operation.key.partition(".")[0])


def read(lines: list[bytes]) -> list[Operation]:
    """Parse the operations in lines of a history file."""
    rows = [json.loads(line) for line in lines]
    return [
        Operation(client, name, key, tuple(arguments), begin, inf if end is None else end, result)
        for client, name, key, arguments, begin, end, result in rows
    ]


class Client:
    """One client thread.

    Args:
        name: the client's unique name.
        file: the history file.
        pause_s: the mean time between operations.
    """

    def __init__(self, name: str, file: TextIO, pause_s: float) -> None:
        self.name, self._file, self._pause_s = name, file, pause_s
        self._rng = random.Random(name)
        self._numbers = count()

    def run(self, stopped: threading.Event) -> None:
        """Issue operations until the run ends or the node is lost."""
        while not stopped.wait(self._rng.expovariate(1 / self._pause_s)):
            if not self._issue():
                stopped.set()

    def _issue(self) -> bool:
        """Issue one operation, and return whether the node is still reachable."""
        begin = time.monotonic()
        key = f"{int(begin / WINDOW_S)}.{self._rng.randrange(KEYS)}"
        name = self._rng.choice(("put", "put", "add", "add", "get", "get", "get", "delete"))
        arguments = [f"{self.name}-{next(self._numbers)}"] if name in ("put", "add") else []
        end, result, is_reachable = None, None, True
        try:
            result = self._result(name, key, *arguments)
            end = time.monotonic()
        except GcsError:
            pass  # The node is alive, but the GCS timed out.
        except ClusterError:
            is_reachable = False
        row = [self.name, name, key, arguments, begin, end, result]
        self._file.write(json.dumps(row) + "\n")
        self._file.flush()
        return is_reachable

    def _result(self, name: str, key: str, *arguments: str) -> Any:
        if name == "get":
            value = kv.get(key)
            return None if value is None else value.decode()
        if name == "delete":
            return kv.delete(key)
        return kv.put(key, arguments[0].encode(), overwrite=name == "put")


def main() -> None:
    """Run several clients against one node, and reconnect when necessary."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory")
    parser.add_argument("file")
    parser.add_argument("seed")
    parser.add_argument("--threads", type=int, default=2)
    parser.add_argument("--pause", type=float, default=0.05)
    given = parser.parse_args()
    ended = threading.Event()
    threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
    with open(given.file, "a", encoding="utf-8") as file:
        made = [
            Client(f"{given.seed}.{number}", file, given.pause) for number in range(given.threads)
        ]
        while not ended.is_set():
            try:
                with zray.init(given.directory, log_to_driver=False):
                    _run(made, ended)
            except ClusterError:
                ended.wait(RETRY_S)


def _run(clients: list[Client], ended: threading.Event) -> None:
    stopped = threading.Event()
    threads = [threading.Thread(target=one.run, args=(stopped,)) for one in clients]
    for one in threads:
        one.start()
    while not ended.wait(RETRY_S) and not stopped.is_set():
        pass
    stopped.set()
    for one in threads:
        one.join()


if __name__ == "__main__":
    main()
