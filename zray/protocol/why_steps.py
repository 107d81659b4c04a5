"""Formats the result of `why`, for a program and for a node's warning."""

from typing import Any


def lines_of(steps: list[dict[str, Any]]) -> list[str]:
    lines: list[str] = []
    for step in steps:
        indent = "  " * step["depth"]
        arrow = "→" if step["depth"] else ""
        parts = (arrow, step.get("kind"), step.get("name"), step["id"], step["state"])
        lines.append(indent + " ".join(part for part in parts if part))
        lines.append(f"{indent}    {step['text']}")
        lines.extend(f"{indent}      {line}" for line in step.get("stack", ()))
    return lines
