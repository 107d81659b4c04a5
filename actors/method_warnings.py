"""Prints a worker's warnings about a method once, however often that method runs."""

import sys
from functools import lru_cache

from zray.protocol import knobs


@lru_cache(maxsize=knobs.memoized(4096))
def warn_once(text: str) -> None:
    print(f"zray: {text}", file=sys.stderr)
