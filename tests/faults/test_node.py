"""Fails each kind of system call in a node, first once and then persistently.

Each request must return its value or a typed error, and the node must survive. Afterwards
everything must work, including the functions that were first used during the fault.
"""

import errno
import itertools
import time
from collections.abc import Callable
from typing import Any

import pytest

import zray
from tests.cluster.nodes import Place
from tests.faults.injection import Faults
from zray.util import kv

NODE = "brokers node"
STEPS_MAX = 30
ROUND_S = 0.7
"""Longer than the node's write buffering. The node syncs to disk once per second."""
ANSWER_S = 20.0
_serial = itertools.count()

FAULTS = [
    ("write", errno.ENOSPC),
    ("write", errno.EIO),
    ("write", errno.EINTR),
    ("open", errno.EMFILE),
    ("open", errno.ENOSPC),
    ("sync", errno.EIO),
    ("map", errno.ENOMEM),
    ("room", errno.ENOSPC),
    ("name", errno.ENOSPC),
    ("socket", errno.EMFILE),
]


@zray.remote(num_cpus=0)
class _Named:
    def hello(self) -> str:
        return "hello"


Named: Any = _Named
"""Typed as Any, because mypy does not see that the decorator replaces the class."""


def _task(number: int) -> Any:
    """Return a function that no node has seen."""

    @zray.remote(num_cpus=0, max_retries=0)
    def fresh() -> int:
        return number

    return fresh


def everything() -> list[tuple[str, Callable[[], Any], Any]]:
    """Return the requests to try, as (name, call, expected result)."""
    number = next(_serial)
    key, name = f"key-{number}", f"actor-{number}"
    actors: list[Any] = []

    def actor() -> str:
        actors.append(Named.options(name=name).remote())
        answer: str = zray.get(actors[0].hello.remote(), timeout=ANSWER_S)
        return answer

    return [
        ("new function", lambda: zray.get(_task(number).remote(), timeout=ANSWER_S), number),
        ("actor with a name", actor, "hello"),
        ("put", lambda: kv.put(key, b"value"), True),
        ("get", lambda: kv.get(key), b"value"),
        ("large object", lambda: len(zray.get(zray.put(bytes(3 << 20)))), 3 << 20),
        ("its end", lambda: zray.kill(actors.pop()), None),
    ]


def ask_everything() -> list[str]:
    """Run all requests, and describe those with neither the right result nor an expected error."""
    wrong = []
    for name, ask, answer in everything():
        try:
            found = ask()
        except (zray.exceptions.NodeDiedError, zray.exceptions.GetTimeoutError) as error:
            wrong.append(f"{name}: {type(error).__name__}: {error}")
        except zray.exceptions.ZrayError, IndexError:
            continue  # IndexError: there is no actor to kill.
        else:
            if found != answer and name != "get":
                wrong.append(f"{name}: {found!r}")
    return wrong


@pytest.fixture
def node(faults: Faults, place: Place) -> str:
    """Start a persistent node with fault injection, and return its directory."""
    place.env.update(faults.env)
    place.start()
    return str(place.node)


def drive(node: str, faults: Faults, round_s: float) -> list[str]:
    """Repeat the requests until a call has failed. A new driver makes the node open new files."""
    with zray.init(node, log_to_driver=False):
        deadline = time.monotonic() + round_s
        while not (wrong := ask_everything()):
            if faults.failed or time.monotonic() > deadline:
                break
        return wrong or ask_everything()


@pytest.mark.parametrize(("call", "error"), FAULTS, ids=lambda each: str(each))
def test_a_node_survives_the_failure_of_any_system_call(
    node: str, faults: Faults, call: str, error: int
) -> None:
    """File faults are limited to the node's directory, because sockets never give these errors."""
    under = "" if call == "socket" else node
    round_s = 2 * ROUND_S if call == "sync" else ROUND_S
    for step in faults.steps(STEPS_MAX):
        faults.fail(call, error=error, program=NODE, under=under, skip=step, count=1)
        assert drive(node, faults, round_s) == [], f"after failing {call} number {step}"
        if faults.failed == 0:
            break
    assert step, "nothing was tested"
    # Permanent EINTR is unrealistic, and without descriptors the tasks wait for workers.
    if error != errno.EINTR and call != "socket":
        faults.fail(call, error=error, program=NODE, under=under)
        assert drive(node, faults, round_s) == [], f"every {call} fails"
    faults.heal()
    with zray.init(node, log_to_driver=False):
        for _name, ask, answer in everything():
            assert ask() == answer
