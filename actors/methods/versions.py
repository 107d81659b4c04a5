"""The class that a journaled actor runs, and the fingerprints that tie its calls to that code."""

from __future__ import annotations

import importlib
from functools import cache, reduce
from typing import Any

from zray.serialization.bindings import Bindings
from zray.serialization.fingerprint import inspect_code
from zray.serialization.instance_state import StateCodec
from zray.store.journal_reader import Origin


class ClassVersion:
    """One version of an actor's class. Create it before any method can change a global."""

    def __init__(self, cls: type, class_id: bytes) -> None:
        self.cls, self.class_id = cls, class_id
        self.code = _inspect(cls, class_id)
        self.codec = StateCodec(cls, _bindings_of(cls, class_id))

    def decode(self, state: bytes | memoryview) -> Any:
        """Return an instance of this class with a state that any version has saved."""
        return self.codec.decode(state)

    def origin(self, identity: bytes, actor: bytes) -> Origin:
        """Return the Origin of the latest state that the codec has encoded."""
        fingerprints = {"": self.code.fingerprint}
        for cls in self.codec.imported:
            fingerprints[f"{cls.__module__}:{cls.__qualname__}"] = _inspect(cls, b"").fingerprint
        return Origin(identity, actor, self.class_id, fingerprints, {})

    def changed_since(self, origin: Origin) -> str:
        """Return the name of a class whose code differs from a journal's, or "" if none does."""
        for name, fingerprint in origin.fingerprints.items():
            if not name:
                if fingerprint != self.code.fingerprint:
                    return self.cls.__name__
            elif _fingerprint_of(name) != fingerprint:
                return name.replace(":", ".")
        return ""


@cache
def _bindings_of(cls: type, _class_id: bytes) -> Bindings:
    """Return the symbol table that the actors of one version share in this worker."""
    return Bindings(cls)


@cache
def _inspect(cls: type, _class_id: bytes) -> Any:
    """Inspect a class once. All versions of a by-value class are one object, with different ids."""
    return inspect_code(cls)


def _fingerprint_of(name: str) -> bytes:
    module, _colon, qualified = name.partition(":")
    try:
        cls: Any = reduce(getattr, qualified.split("."), importlib.import_module(module))
    except (ImportError, AttributeError):
        return b""
    fingerprint: bytes = _inspect(getattr(cls, "__wrapped__", cls), b"").fingerprint
    return fingerprint
