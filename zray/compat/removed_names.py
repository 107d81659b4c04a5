"""Loads the pickles of older Pythons that name a class which the standard library has removed."""

import io
import pickle
from typing import Any

_SINGLETONS = {"_MISSING_TYPE": "MISSING", "_KW_ONLY_TYPE": "KW_ONLY"}
"""The classes that `dataclasses` had before Python 3.15, and the names of their only instances."""


class Unpickler(pickle.Unpickler):
    """An unpickler for which a removed class creates the present singleton."""

    def find_class(self, module: str, name: str, /) -> Any:
        if module != "dataclasses" or name not in _SINGLETONS:
            return super().find_class(module, name)
        singleton = super().find_class(module, _SINGLETONS[name])
        return type(name, (), {"__new__": lambda _cls: singleton})


def loads(data: bytes) -> Any:
    """Load a pickle. Only one that names a removed class pays for the slower unpickler."""
    try:
        return pickle.loads(data)
    except AttributeError as error:
        if error.name not in _SINGLETONS:
            raise
    return Unpickler(io.BytesIO(data)).load()
