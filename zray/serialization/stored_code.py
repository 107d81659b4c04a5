"""The by-value classes and closures that this process's values have named by digest.

Their code is in the GCS, which a journal may outlive. A journal therefore copies `used`, and its
reader passes that code to provide().
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from zray.errors import SerializationError

from . import functions, sources

used: dict[bytes, bytes] = {}
"""The code that values have needed so far, in order of first use."""
provided: dict[bytes, bytes] = {}
main_classes: dict[str, str] = {}
"""The result of main_class_ids() in the program whose actor this process runs."""


def add(digest: bytes, data: bytes) -> None:
    used.setdefault(digest, data)


def provide(code: Mapping[bytes, bytes]) -> None:
    """Make code available without the GCS."""
    provided.update(code)


def named_in(pickles: Iterable[bytes]) -> dict[bytes, bytes]:
    """Return the used or provided code that any of these pickles names."""
    joined = b"".join(pickles)
    return {digest: data for digest, data in (provided | used).items() if digest in joined}


def fetch(digest: bytes) -> bytes:
    """Return the code with this digest."""
    data = used.get(digest) or provided.get(digest)
    if data is None:
        runtime = sources.current_runtime()
        if runtime is None:
            raise SerializationError(
                "a value of a class that is defined in a program can't be read without that"
                " program's session: call zray.init() first"
            )
        data = runtime.functions.fetch(digest)
    return used.setdefault(digest, data)


def main_class_ids() -> dict[str, str]:
    """Return cloudpickle's id for each class of __main__. These ids differ in each run."""
    members = [*vars(sys.modules["__main__"]).values()]
    classes = [each for each in members if isinstance(each, type) and each.__module__ == "__main__"]
    return {cls.__qualname__: _cloudpickle()._get_or_create_tracker_id(cls) for cls in classes}


def load_class(name: tuple[str, str] | None, digest: bytes) -> Any:
    """Load a class of a stored state, as the same class that the current program's values have."""
    module, qualified_name = name or ("", "")
    current_id = main_classes.get(qualified_name) if module == "__main__" else None
    known = _cloudpickle()._DYNAMIC_CLASS_TRACKER_BY_ID.get(current_id or "")
    if known is not None:
        return known
    with sources.without_fetch():
        cls = functions.load(fetch(digest))
    # The first value of this class from that program will replace its methods.
    return _cloudpickle()._lookup_class_or_track(current_id, cls)


def _cloudpickle() -> Any:
    from cloudpickle import cloudpickle

    return cloudpickle
