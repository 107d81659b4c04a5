"""The result of zray.util.state.why(), and its text form, which `zray-node why` prints."""

from collections import Counter
from typing import Any

from zray.protocol.why_steps import lines_of

DEADLOCK = "DEADLOCK"


class Why:
    """The chain of dependencies that a task, call or actor is waiting for. Print it to read it.

    Args:
        steps: dicts with the keys ``depth``, ``id``, ``node_id``, ``state`` and ``text``. If known,
            they also have ``kind``, ``name``, ``since_s``, ``pid``, ``stack``, ``queue_position``
            and ``queue_len``.
    """

    def __init__(self, steps: list[dict[str, Any]]) -> None:
        self.steps = steps

    @property
    def is_deadlock(self) -> bool:
        """Whether the dependencies form a cycle."""
        return any(step["state"] == DEADLOCK for step in self.steps)

    @property
    def cause(self) -> dict[str, Any]:
        """The root cause, which is the last step of the first chain."""
        last = self.steps[0]
        for step in self.steps[1:]:
            if step["depth"] != last["depth"] + 1:
                break
            last = step
        return last

    def __str__(self) -> str:
        return "\n".join(lines_of(self.steps))

    def __repr__(self) -> str:
        return f"Why({len(self.steps)} steps)"


def describe_bundles(group: dict[str, Any]) -> list[str]:
    """Return a line for the equal bundles of each node, and any problem, from a group's row."""
    counts: Counter[str] = Counter()
    for bundle in group["bundles"]:
        amounts = ", ".join(f"{name}: {each:g}" for name, each in bundle["resources"].items())
        place = f"on {bundle['node']}" if bundle["node"] else "not placed"
        counts[f"{{{amounts}}} {place}"] += 1
    lines = [f"{count} × {text}" for text, count in counts.items()]
    return [*lines, group["problem"]] if group["problem"] else lines
