"""Declares the items of the corpus, and selects the cells that each item fits.

A cell is a kind and a disturbance, such as "replay/kill". The disturbance comes after the first
half of an item's calls.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass, field
from fnmatch import fnmatch
from pathlib import Path

_DISTURBANCES = {
    "task": ["none"],
    "pool": ["none"],
    "plain": ["none", "upgrade"],
    "async": ["none", "upgrade"],
    "shared": ["none", "upgrade"],
    "state": ["none", "upgrade", "kill"],
    "replay": ["none", "upgrade", "kill"],
    "shared-state": ["none", "kill"],
    "keys": ["none", "upgrade", "kill", "eviction", "deletion"],
}
CELLS = [f"{kind}/{each}" for kind, disturbances in _DISTURBANCES.items() for each in disturbances]
KEYS = (1, 2)
"""The constructor's argument is a key. Every kind but "keys" uses only the first one."""
PROJECT = Path(__file__).parents[1]


def _matches(cell, patterns):
    return any(fnmatch(cell, pattern) for pattern in patterns.split())


@dataclass(frozen=True)
class Trait:
    """A general reason why an item does not fit the cells that match the glob patterns."""

    excludes: str
    reason: str


ASYNC = Trait("plain/* replay/*", "An async method makes an actor async, and a replay refuses it.")
GLOBAL_STATE = Trait("*/upgrade */kill", "Globals end with their process, and keys share them.")
GLOBAL_SEED = Trait("shared/upgrade", "Shared actors without a journal use one set of generators.")
BACKGROUND_WORK = Trait("*/kill", "A background task's changes wait for the next call.")
RESIDENT = Trait("*/eviction", "A task that a method has started keeps its key in memory.")
OUTSIDE_STATE = Trait("replay/kill", "A replay repeats reads and writes outside the actor.")
OWN_LOOP = Trait("async/*", "Python refuses to start an event loop inside another.")
LOOP_POLICY = Trait("*state/*", "A single actor with a journal always uses asyncio's own loop.")
UNPICKLABLE = Trait("*state/* keys/*", "These kinds pickle the attributes after each call.")
SLOW = Trait(
    "*/upgrade */kill */eviction */deletion",
    "The item waits for seconds, so its cells run at the same time.",
)


@dataclass(frozen=True)
class Refusal:
    """A documented error that zray may raise in some cells, and a part of its message."""

    cells: str
    error: str
    advice: str


@dataclass(frozen=True)
class Call:
    method: str
    args: tuple


class _CallBuilder:
    """`call.add(1)` describes a call of a method, and `call(1)` a call of a function."""

    def __getattr__(self, method):
        return lambda *args: Call(method, args)

    def __call__(self, *args):
        return Call("run", args)


call = _CallBuilder()


@dataclass(frozen=True)
class Item:
    """A class or a function, and the calls that test it.

    Args:
        raises: the exceptions that count as results. Any other exception fails the oracle.
        refusals: the errors that zray may raise. After a refused upgrade, the calls go on.
        restarts_on: the exceptions that the actor's RestartPolicy lists.
        files: the name and text of each file that is beside the script when a cell starts.
        load: returns the calls for a scale of 1 or 10, whose CPU times another test compares.
        mandatory: whether every run of CI includes the item.
    """

    target: Callable
    calls: tuple[Call, ...]
    traits: list[Trait] = field(default_factory=list)
    raises: type[Exception] | tuple = ()
    refusals: list[Refusal] = field(default_factory=list)
    restarts_on: type[Exception] | None = None
    files: dict[str, str] = field(default_factory=dict)
    load: Callable[[int], list[Call]] | None = None
    mandatory: bool = False

    @property
    def cls(self):
        """The class, or a class whose method `run` calls the function."""
        function = self.target
        if inspect.isclass(function):
            return function

        class Caller:
            def __init__(self, key):
                pass

            def run(self, *args):
                return function(*args)

        return Caller

    @property
    def halves(self):
        middle = len(self.calls) // 2
        return self.calls[:middle], self.calls[middle:]

    @property
    def cells(self):
        traits = [*self.traits, ASYNC] if is_async(self.cls) else self.traits
        excluded = " ".join(trait.excludes for trait in traits)
        return [cell for cell in CELLS if not _matches(cell, excluded)]

    def allows(self, cell, error):
        return any(
            _matches(cell, each.cells)
            and each.error in [base.__name__ for base in type(error).__mro__]
            and each.advice in str(error)
            for each in self.refusals
        )

    def write_files(self):
        for name, text in self.files.items():
            path = PROJECT / name
            if not path.exists() or path.read_text() != text:
                path.parent.mkdir(exist_ok=True)
                path.write_text(text)


ITEMS: dict[str, Item] = {}


def item(*calls, **options):
    """Add the decorated class or function to the corpus. Item describes the options."""
    assert len(calls) >= 2, "a disturbance needs a call before it and a call after it"

    def register(target):
        ITEMS[target.__name__] = Item(target, calls, **options)
        return target

    return register


def is_async(cls):
    return bool(inspect.getmembers(cls, inspect.iscoroutinefunction))
