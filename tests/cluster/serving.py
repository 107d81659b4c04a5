"""A subprocess that serves objects with zray.embed() from its own poll loop.

Program starts the subprocess and makes it evaluate expressions between loop iterations. The
subprocess runs main(), which calls process() only when the descriptor is readable.
"""

import os
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import zray
from tests.cluster.programs import PAUSE_S
from zray.actor import exit_actor
from zray.errors import NodeDiedError

NAMESPACE = "served"


class Prices:
    """The served object."""

    def __init__(self) -> None:
        self.table = {"tea": 3.5}

    def quote(self, name: Any) -> float:
        return self.table[name]

    def pid(self) -> int:
        return os.getpid()

    def wait_for(self, path: str) -> str:
        """Block the program's only thread until the file exists."""
        while not os.path.exists(path):
            time.sleep(PAUSE_S)
        return path

    def length(self, text: bytes) -> int:
        return len(text)

    def nbytes(self, array: Any) -> int:
        return int(array.nbytes)

    def twice(self, array: Any) -> Any:
        return array * 2

    def count(self, begin: int = 0) -> Iterator[int]:
        """Count forever."""
        while True:
            yield begin
            begin += 1

    def fail_at(self, end: int) -> Iterator[int]:
        yield from range(end)
        raise ValueError("no more")

    def press_ctrl_c(self) -> None:
        raise KeyboardInterrupt

    def leave(self) -> None:
        exit_actor()

    def _hidden(self) -> None: ...


class Program:
    """A handle to the serving subprocess.

    Args:
        address: passed to zray.embed().
        keys: the cluster's keys, if the node is on another machine.
    """

    def __init__(self, address: str, keys: str | None = None) -> None:
        root = Path(__file__).parents[2]
        self.process = subprocess.Popen(
            [sys.executable, "-m", "tests.cluster.serving", address, *([keys] if keys else [])],
            cwd=root,
            env=os.environ | {"PYTHONPATH": str(root)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        assert self.line() == "ready"

    def line(self) -> str:
        """Return the next line that the program prints."""
        assert self.process.stdout is not None
        return self.process.stdout.readline().rstrip("\n")

    def begin(self, expression: str) -> None:
        """Send the program an expression to evaluate, without waiting for the result."""
        assert self.process.stdin is not None
        self.process.stdin.write(f"{expression}\n")
        self.process.stdin.flush()

    def do(self, expression: str) -> str:
        """Evaluate an expression in the program, and return its value or error as text."""
        self.begin(expression)
        return self.line()

    def close(self) -> None:
        """Kill the program."""
        self.process.kill()
        self.process.communicate()


def main(address: str, keys: str | None = None) -> None:
    """Serve until the parent closes stdin."""
    embedded = zray.embed(address, namespace=NAMESPACE, **({"keys": keys} if keys else {}))
    names = {**globals(), "embedded": embedded}
    poll = select.poll()
    for watched in (embedded.fileno(), 0):
        poll.register(watched, select.POLLIN)
    print("ready", flush=True)
    while embedded.fileno() >= 0:
        for descriptor, _events in poll.poll():
            if descriptor == 0:
                line = sys.stdin.readline()
                if not line:
                    return
                print(_outcome(line, names), flush=True)
            else:
                try:
                    embedded.process()
                except (KeyboardInterrupt, NodeDiedError) as error:
                    print(type(error).__name__, flush=True)


def _outcome(line: str, names: dict[str, Any]) -> str:
    try:
        return repr(eval(line, names))
    except Exception as error:
        return f"{type(error).__name__}: {error}"


if __name__ == "__main__":
    main(*sys.argv[1:])
