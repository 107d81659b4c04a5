"""Shrinks a failing seed, and condenses its trace.

shrink() greedily removes faults and shortens the programs while the same failure occurs.
transcript() keeps the major events, the lines about the processes and objects that the error names,
and the end of the trace.
"""

import re
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

END_LINES = 60
NAMED_LINES = 60
MAJOR_EVENT_LINES = 50
_MAJOR_EVENT = re.compile(
    r"FAULT|CRASHES|loses|slow: |starts, incarnation|detects the death"
    r"|begins another|ends$| log: |kills"
)
_NAME = re.compile(r"\b[A-Z]\.[dw]\d+(?:\.[0-9a-f]+)?")
_STEPS = (1, 2, 3, 4, 6, 8, 12)


@dataclass(frozen=True, slots=True)
class Case:
    """A seed, and the parts of its run to leave out.

    Args:
        seed: determines the whole run.
        nodes: the initial number of nodes; 0 lets the seed choose.
        without: the indices of the faults to skip.
        steps_max: the maximum number of steps per driver.
    """

    seed: int
    nodes: int = 0
    without: tuple[int, ...] = ()
    steps_max: int = 1000


def shrink(case: Case, run: Callable[[Case], BaseException | None], faults: int) -> Case:
    """Return the smallest case found that fails in the same way.

    Args:
        case: the failing case.
        run: runs a case, and returns its error or None.
        faults: the number of planned faults.
    """
    failure = signature(run(case))

    def still_fails(smaller: Case) -> bool:
        result = run(smaller)
        return result is not None and signature(result) == failure

    for number in range(faults):
        smaller = replace(case, without=(*case.without, number))
        if still_fails(smaller):
            case = smaller
    for steps_max in _STEPS:
        smaller = replace(case, steps_max=steps_max)
        if still_fails(smaller):
            return smaller
    return case


def signature(error: BaseException | None) -> str:
    """Return a failure's signature: its type and first words, without names and numbers."""
    words = re.findall(r"(?<![\w.])[a-z]{2,}(?![\w.])", str(error))
    return " ".join([type(error).__name__, *words[:6]])


def transcript(lines: list[str], failure: str) -> str:
    """Return the lines of a trace that are most relevant to a failure."""
    keep = set(range(max(0, len(lines) - END_LINES), len(lines)))
    named = set(_NAME.findall(failure))
    for matches, count in (
        (lambda line: _MAJOR_EVENT.search(line) is not None, MAJOR_EVENT_LINES),
        (lambda line: not named.isdisjoint(_NAME.findall(line)), NAMED_LINES),
    ):
        keep.update([at for at, line in enumerate(lines) if matches(line)][-count:])
    shown: list[str] = []
    before = -1
    for at in sorted(keep):
        if at != before + 1:
            shown.append(f"{'':12}… {at - before - 1} lines")
        shown.append(lines[at])
        before = at
    return "\n".join(shown)
