"""The one table of the built-in containers. Each walker of users' values takes its types from here.

tests/zray/serialization/test_containers.py tries each walker with each type.
"""

from collections import deque
from collections.abc import Collection
from typing import Any

MAPPINGS: tuple[type[Any], ...] = (dict, frozendict)
"""A frozendict is no subclass of dict."""
SEQUENCES: tuple[type[Any], ...] = (list, tuple, deque)
SETS: tuple[type[Any], ...] = (set, frozenset)
CONTAINERS = (*MAPPINGS, *SEQUENCES, *SETS)
IMMUTABLE: tuple[type[Any], ...] = (tuple, frozenset, frozendict)
"""The containers that never change. Their members may."""
MUTABLE = (*(each for each in CONTAINERS if each not in IMMUTABLE),)


def values_in(container: Any) -> Collection[Any]:
    """Return the values of a mapping, or any other container itself. No subclass's code runs."""
    kind = type(container)
    for base in MAPPINGS:
        if issubclass(kind, base):
            container = base.values(container)
            break
    values: Collection[Any] = container
    return values


def members_in(container: Any) -> Collection[Any]:
    """Return the keys and then the values of a mapping, or any other container itself."""
    is_mapping = issubclass(type(container), MAPPINGS)
    members: Collection[Any] = (*container, *container.values()) if is_mapping else container
    return members
