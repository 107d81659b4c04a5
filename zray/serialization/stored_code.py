"""The by-value classes and closures that this process's values have named by digest.

Their code is in the GCS, which a journal may outlive. A journal therefore copies `used`, and its
reader passes that code to provide().
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from zray.errors import SerializationError

from . import sources

used: dict[bytes, bytes] = {}
"""The code that values have needed so far, in order of first use."""
provided: dict[bytes, bytes] = {}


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
