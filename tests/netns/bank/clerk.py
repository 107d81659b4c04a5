"""A driver that acts for the checker on one host, because the checker can reach no node itself.

``python -m tests.netns.bank.clerk FILE`` reads calls of the functions below from stdin, each as a
pickle in hex. It writes each result to the file, and exits after any exception.
"""

import contextlib
import faulthandler
import pickle
import sys
import time
from collections import Counter
from collections.abc import Callable
from functools import wraps
from pathlib import Path
from typing import Any, NamedTuple

import zray
from tests.netns.bank import accounts
from tests.netns.bank.accounts import ACCOUNTS, GROUPS, NAMESPACE, Directory, Statement
from tests.netns.bank.teller import AWAY_ERRORS, STUCK_S
from tests.netns.hosts import NODE_DIRECTORY
from tests.waiting import wait_until
from zray import errors
from zray.state import ask
from zray.util import state

_STACKS_S = 30.0
"""A call that takes this long prints its stacks, which the checker shows if the call fails."""
_directory = Directory()


class Away(NamedTuple):
    """The result of a call that could not reach its node or an account."""

    problem: str


class Opening(NamedTuple):
    """How a new program has opened the keys."""

    seconds: float
    errors: dict[str, int]
    """The errors of the failed attempts, by type."""


def _connected(function: Callable[..., Any]) -> Callable[..., Any]:
    """Run a function in the open session, or in a new one. An outage ends the session."""

    @wraps(function)
    def call(*arguments: Any) -> Any:
        try:
            if not zray.is_initialized():
                zray.init(NODE_DIRECTORY, namespace=NAMESPACE, log_to_driver=False)
            return function(*arguments)
        except (*AWAY_ERRORS, errors.GetTimeoutError) as error:
            disconnect()
            problem = f"{type(error).__name__}: {error}"
            if not isinstance(error, errors.NodeStartError):
                print(time.strftime("%X"), problem)
            return Away(problem)

    return call


def _get(refs: list[Any], timeout_s: float | None) -> list[Any]:
    """Return the results of calls, and explain those that are slow."""
    for ref in zray.wait(refs, num_returns=len(refs), timeout=STUCK_S)[1][:3]:
        with contextlib.suppress(errors.ZrayError):
            print(time.strftime("%X"), state.why(ref))
    return zray.get(refs, timeout=timeout_s)


def disconnect() -> None:
    _directory.actors.clear()
    zray.shutdown()


def count_nodes() -> int:
    with contextlib.suppress(errors.ClusterError):
        return int(ask("cluster", address=NODE_DIRECTORY)["nodes"])
    return 0


@_connected
def create(singles: list[str], groups: dict[str, dict[str, Any]]) -> None:
    for name in singles:
        accounts.open_single(name)
    for name, options in groups.items():
        accounts.open_group(name, 0, options)


@_connected
def introduce(timeout_s: float) -> None:
    peers = {name: _directory[name] for name in ACCOUNTS}
    zray.get([each.connect.remote(peers) for each in peers.values()], timeout=timeout_s)


def time_opening(groups: dict[str, tuple[int, dict[str, Any]]]) -> Opening:
    """Open the groups, given their versions and options, and retry until every key answers."""
    began, problems = time.monotonic(), Counter[str]()

    @_connected
    def attempt() -> None:
        for name, (version, options) in groups.items():
            group = accounts.open_group(name, version, options)
            keys = [each for each in ACCOUNTS if accounts.actor_of(each) == name]
            _get([group[each].statement.remote() for each in keys], None)

    def is_open() -> bool:
        if away := attempt():
            problems[away.problem.partition(":")[0]] += 1
        return not away

    wait_until(is_open, float("inf"), interval_s=0.1)
    seconds = time.monotonic() - began
    disconnect()
    return Opening(seconds, dict(problems))


@_connected
def read_statements(timeout_s: float) -> dict[str, Statement]:
    refs = [_directory[name].statement.remote() for name in ACCOUNTS]
    return dict(zip(ACCOUNTS, _get(refs, timeout_s), strict=True))


@_connected
def read_keys() -> set[str]:
    return {key for name in GROUPS for key in _directory.actor(name).keys()}  # noqa: SIM118


@_connected
def archive(counts: dict[str, int], timeout_s: float) -> None:
    zray.get([_directory[name].archive.remote(n) for name, n in counts.items()], timeout=timeout_s)


@_connected
def look_up(actor: str) -> None:
    _directory.actor(actor)


@_connected
def upgrade(actor: str, version: int, is_broken: bool, drain_timeout_s: float) -> str:
    """Return the reason of a refusal, or ""."""
    cls = accounts.account_class(actor, version, is_broken=is_broken)
    try:
        zray.upgrade(_directory.actor(actor), cls, drain_timeout=drain_timeout_s)
    except errors.UpgradeError as error:
        return str(error)
    return ""


@_connected
def close_cycle(names: list[str], timeout_s: float) -> str:
    """Let each account wait for the next, and the last for the first. Return the outcome."""
    first, *others = (_directory[name] for name in names)
    try:
        zray.get(first.relay.remote([*others, first]), timeout=timeout_s)
    except (errors.DeadlockError, errors.GetTimeoutError) as error:
        return "deadlock" if isinstance(error, errors.DeadlockError) else "hung"
    return "returned"


def serve(path: Path) -> None:
    for line in sys.stdin:
        function, arguments = pickle.loads(bytes.fromhex(line))
        faulthandler.dump_traceback_later(_STACKS_S)
        result = globals()[function](*arguments)
        faulthandler.cancel_dump_traceback_later()
        path.with_suffix(".next").write_bytes(pickle.dumps(result))
        path.with_suffix(".next").rename(path)


if __name__ == "__main__":
    from tests.netns.bank import clerk  # The checker cannot unpickle the classes of __main__.

    clerk.serve(Path(sys.argv[1]))
