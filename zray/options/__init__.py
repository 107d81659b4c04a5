"""The options of tasks, actors and methods.

What    One table names each option; the records made of it are what .remote() goes by.
Never   asks a node: what could run nowhere is judged with what the caller hands in.

    table.py        every option, and the records of tasks, actors and methods
    validators.py       what the values may be: a function for each kind of value
    runtime_env.py  the parts of a runtime_env
    placement.py    the values of the options that say where
    timeout.py      the one check of every timeout that users give
    feasibility.py  whether any node could ever run what asks for so much
"""

from typing import Any

_RECORDS = frozenset(("ActorOptions", "MethodOptions", "TaskOptions"))


def __getattr__(name: str) -> Any:
    """Return a record of options: stored code, of whatever release, may name it by this package."""
    if name not in _RECORDS:
        raise AttributeError(f"module 'zray.options' has no attribute {name!r}")
    from zray.options import table

    return getattr(table, name)
