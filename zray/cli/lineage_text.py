"""Prints a lineage graph as a tree, with the object at the top.

Each step has a line with its id, kind, worker and duration. Its children are its arguments, the
actor's previous call and the submitting task. A repeated subtree is printed only once.
"""

from collections.abc import Iterator

from zray.protocol.ids import is_external_process, owner_of

from .lineage_graph import LineageGraph, Step


def tree(lineage: LineageGraph) -> str:
    """Return the tree, followed by notes about missing data."""
    printed: set[bytes] = set()
    return "\n".join([*_lines(lineage, lineage.root, printed, "", ""), *missing_notes(lineage)])


def _lines(
    lineage: LineageGraph, step_id: bytes, printed: set[bytes], head: str, indent: str
) -> Iterator[str]:
    step = lineage.steps[step_id]
    again = step_id in printed and bool(step.links)
    yield f"{head}{step_id.hex()}  {title(step)}{' (see above)' if again else details(step)}"
    if again:
        return
    printed.add(step_id)
    rest = omissions(step)
    last = len(step.links) + len(rest) - 1
    for position, (label, other) in enumerate(step.links):
        branch, below = ("└─ ", "   ") if position == last else ("├─ ", "│  ")
        yield from _lines(lineage, other, printed, f"{indent}{branch}{label} ", indent + below)
    for position, text in enumerate(rest, len(step.links)):
        yield f"{indent}{'└─ ' if position == last else '├─ '}{text}"


def title(step: Step) -> str:
    """Return a step's name and kind."""
    return f"{step.name or '?'}: {step.kind}" if step.kind not in ("", "put") else "put()"


def details(step: Step) -> str:
    """Return the text that follows a step's title."""
    owner = owner_of(step.id)
    owner_text = f" of {'driver' if is_external_process(owner) else 'worker'} {owner.hex()}"
    if not step.kind:
        return f"{owner_text}, or a task whose record has expired"
    if step.kind in ("put", "actor"):
        return owner_text
    run = step.run
    if run is None:
        return "; where it ran is not known (any more)"
    took = f", {_duration(run['duration_s'])}" if run["together"] == 1 else ""
    failed = ", failed" if run["failed"] and run["together"] == 1 else ""
    return f"{took}{failed}, in worker {run['worker']}"


def _duration(seconds: float) -> str:
    return f"{seconds:.2f} s" if seconds >= 0.1 else f"{seconds * 1000:.2f} ms"


def omissions(step: Step) -> list[str]:
    """Return the lines about a step's omitted refs and earlier calls."""
    rest = [f"takes {step.omitted_refs} more refs"] if step.omitted_refs else []
    return [*rest, f"after {step.earlier_calls} earlier calls"] if step.earlier_calls > 0 else rest


def missing_notes(lineage: LineageGraph) -> list[str]:
    """Return a line for each kind of missing data."""
    lines = [*lineage.notes]
    if lineage.left_out:
        lines.append(
            f"{lineage.left_out} more steps are left out: ask for the lineage of those above"
        )
    if lineage.dropped:
        lines.append(f"{lineage.dropped} lineage records are missing: they were dropped under load")
    return lines + [f"node {node}: {reason}" for node, reason in lineage.missing.items()]
