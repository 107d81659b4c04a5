"""Makes by-value code from the program's __main__ visible in a worker's __main__.

pickle, and therefore torch.save(), joblib and multiprocessing, refuses a class or function that it
cannot find in its module. A worker's __main__ is zray's own, so it gets a __getattr__ that returns
the definitions that tasks have brought. The program can then load what a task has saved. The
definitions are held weakly, and the __main__ of a user's program is never modified.
"""

import sys
from typing import Any
from weakref import WeakValueDictionary

from zray.host.stdlib_patches import patch

received: WeakValueDictionary[str, Any] = WeakValueDictionary()
sentinels: dict[str, Any] = {}
"""The script's built-in sentinels, which have no weak references."""


def register(definition: Any) -> None:
    """Register a received class or function, if it has a top-level name in __main__."""
    if definition.__module__ == "__main__" and definition.__qualname__.isidentifier():
        received[definition.__qualname__] = definition


def install() -> None:
    """Install the __getattr__ in this process's __main__. Only a worker may call this."""
    patch("__main__.__getattr__", _lookup)


def is_installed() -> bool:
    """Return whether __main__ is a worker's, and not a user's program."""
    return vars(sys.modules["__main__"]).get("__getattr__") is _lookup


def _lookup(name: str) -> Any:
    definition = received.get(name, sentinels.get(name))
    if definition is None:
        raise AttributeError(f"module '__main__' has no attribute {name!r}")
    return definition
