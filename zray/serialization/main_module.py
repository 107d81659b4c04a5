"""What has come here of a program's __main__ is found in ours by its name.

What    pickle, and with it torch.save(), joblib and multiprocessing, names a class or function by
        its module, and refuses it where that does not have it. A worker's __main__ is zray's own:
        it answers for what tasks have brought. What they save so is read again by the program.
Never   keeps any of it alive, or answers in a program of the user.
"""

from __future__ import annotations

import sys
from typing import Any
from weakref import WeakValueDictionary

_come: WeakValueDictionary[str, Any] = WeakValueDictionary()


def note(made: Any) -> None:
    """Remember a class or function that was made here, if it has a name in __main__."""
    if made.__module__ == "__main__" and made.__qualname__.isidentifier():
        _come[made.__qualname__] = made


def answer() -> None:
    """Have this process's __main__ answer for them; it has to be a worker."""
    vars(sys.modules["__main__"])["__getattr__"] = _named


def _named(name: str) -> Any:
    found = _come.get(name)
    if found is None:
        raise AttributeError(f"module '__main__' has no attribute {name!r}")
    return found
