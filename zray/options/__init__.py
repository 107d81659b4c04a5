"""The options of tasks, actors and methods.

feasibility.py  Decides whether any node could ever satisfy a resource request.
placement.py    Validates and encodes the placement options.
restart_policy.py  RestartPolicy, the value of the option restart_policy.
runtime_env.py  Validates and normalizes a runtime_env.
table.py        The table of all options, and the records built from it.
timeout.py      Validates the timeouts that users pass.
validators.py   The validators for option values.
"""

from typing import Any

_RECORDS = frozenset(("ActorOptions", "MethodOptions", "TaskOptions"))


def __getattr__(name: str) -> Any:
    """Return an options record, because stored pickles may refer to it through this package."""
    if name not in _RECORDS:
        raise AttributeError(f"module 'zray.options' has no attribute {name!r}")
    from zray.options import table

    return getattr(table, name)
