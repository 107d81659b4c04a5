"""Reads bytecode as a control-flow graph of accesses to names.

The compiler fuses instructions, inlines comprehensions, copies or moves the tests of loops, and
puts exception handlers at the end. So this module splits each instruction into its accesses to
names, orders those by their source lines, and follows the control flow instead of the offsets.
"""

import dis
import re
from collections import Counter, defaultdict
from functools import lru_cache
from graphlib import CycleError, TopologicalSorter
from types import CodeType, FrameType
from typing import Any, NamedTuple

from zray.protocol import knobs

LOAD, STORE, GLOBAL, ATTRIBUTE = "load", "store", "global", "attribute"
_KINDS = {
    **dict.fromkeys(("LOAD_FAST", "LOAD_DEREF"), LOAD),
    **dict.fromkeys(("STORE_FAST", "STORE_DEREF"), STORE),
    **dict.fromkeys(("LOAD_ATTR", "LOAD_SUPER_ATTR"), ATTRIBUTE),
    "LOAD_GLOBAL": GLOBAL,
}
_ACCESS = re.compile("|".join(_KINDS))
"""Finds each part of a superinstruction, such as STORE_FAST_LOAD_FAST."""
_NO_FALLTHROUGH = ("JUMP_", "RETURN_VALUE", "RAISE_", "RERAISE")


class Step(NamedTuple):
    """One instruction, as a node of the control-flow graph."""

    offset: int
    opname: str
    line: int
    end_line: int
    accesses: list[tuple[str, str]]
    """Pairs of a kind and a name, without the variables of comprehensions."""
    successors: list[int]
    handlers: list[int]

    def is_after(self, other: Step) -> bool:
        """Return whether this instruction follows another one in the source."""
        return self.line > other.end_line or (
            self.line >= other.line and self.offset > other.offset
        )


@lru_cache(maxsize=knobs.memoized(256))
def steps_of(code: CodeType) -> dict[int, Step]:
    """Return the instructions of a function by their offsets."""
    listing: Any = dis.Bytecode(code)
    instructions, steps, line = [*listing], dict[int, Step](), 0
    hidden = Counter[str]()  # An inlined comprehension assigns its variable, and then restores it.
    for at, each in enumerate(instructions):
        accesses = list[tuple[str, str]]()
        value: Any = each.argval
        if each.opname == "LOAD_FAST_AND_CLEAR":
            hidden[value] += 2
        kinds = [_KINDS[part] for part in _ACCESS.findall(each.opname)]
        names: Any = value if len(kinds) > 1 else [value]
        for kind, name in zip(kinds, names, strict=False):
            if kind in (LOAD, STORE) and hidden[name]:
                hidden[name] -= kind == STORE
            else:
                accesses.append((kind, name))
        is_last = each.opname.startswith(_NO_FALLTHROUGH) and "_IF_" not in each.opname
        successors = [] if is_last else [after.offset for after in instructions[at + 1 : at + 2]]
        if each.opcode in dis.hasjrel and each.opname != "END_ASYNC_FOR":
            successors.append(value)
        handlers = [e.target for e in listing.exception_entries if e.start <= each.offset < e.end]
        line = each.positions.lineno or line
        end_line = each.positions.end_lineno or line
        steps[each.offset] = Step(
            each.offset, each.opname, line, end_line, accesses, successors, handlers
        )
    return steps


def current_step(frame: FrameType) -> Step:
    steps = steps_of(frame.f_code)
    return steps[max((each for each in steps if each <= frame.f_lasti), default=0)]


def _takes_in(code: CodeType, methods: frozenset[str]) -> list[Step]:
    steps = steps_of(code).values()
    return [step for step in steps if any(name in methods for _kind, name in step.accesses)]


@lru_cache(maxsize=knobs.memoized(256))
def item_variables(code: CodeType, sources: frozenset[str]) -> set[str]:
    """Return the variables that a line with one of these names assigns, and their derivatives.

    This is a taint analysis by lines. An accumulator, as in `total += item`, does not count.
    """
    lines, tainted = defaultdict[int, set[tuple[str, str]]](set), set[str]()
    for step in steps_of(code).values():
        lines[step.line].update(step.accesses)
    for _line, accesses in sorted(lines.items()):
        if any(name in sources or (kind == LOAD and name in tainted) for kind, name in accesses):
            tainted |= {n for kind, n in accesses if kind == STORE and (LOAD, n) not in accesses}
    return tainted


@lru_cache(maxsize=knobs.memoized(1024))
def is_live(code: CodeType, start: int, name: str, takes: frozenset[str] | None) -> bool:
    """Return whether the function may read a local variable before anything assigns it.

    Args:
        start: the offset of the current instruction.
        takes: the methods that take the next item. The search goes around a retry loop, but not
            into the next item's iteration or out of its loop. With None, it goes around no loop.
    """
    steps = steps_of(code)
    now, taking = steps[start], _takes_in(code, takes or frozenset())
    cycle = _leading_to(steps, taking)
    # A handler around the take reports on any item, and not on this one.
    shared = {handler for step in taking for handler in step.handlers}
    pending, seen = [(now, False)], set[tuple[int, bool]]()
    while pending:
        step, had_looped = pending.pop()
        for offset in (*step.successors, *(() if takes is None else {*step.handlers} - shared)):
            after = steps[offset]
            has_looped = had_looped or step.line < min(after.line, now.line)
            is_beyond = takes is None or after in taking or (start in cycle and offset not in cycle)
            if (offset, has_looped) in seen or (has_looped and is_beyond):
                continue
            seen.add((offset, has_looped))
            kinds = [kind for kind, each in after.accesses if each == name and kind != ATTRIBUTE]
            if kinds[:1] == [LOAD] and (takes is not None or after.is_after(now)):
                return True
            if STORE not in kinds:
                pending.append((after, has_looped))
    return False


def _leading_to(steps: dict[int, Step], targets: list[Step]) -> set[int]:
    """Return the offsets from which the function may reach one of these instructions."""
    predecessors = defaultdict[int, list[int]](list)
    for step in steps.values():
        for offset in (*step.successors, *step.handlers):
            predecessors[offset].append(step.offset)
    found, pending = set[int](), [each.offset for each in targets]
    while pending:
        if (offset := pending.pop()) not in found:
            found.add(offset)
            pending += predecessors[offset]
    return found


def has_while_loop(code: CodeType) -> bool:
    """Return whether the control-flow graph of a function has a cycle other than a `for` loop.

    A backward jump proves nothing: an `except` clause returns with one.
    """
    steps, for_loops, graph = steps_of(code), set[int](), TopologicalSorter[int]()
    for step in reversed(steps.values()):
        is_prefix = step.opname == "EXTENDED_ARG" and step.offset + 2 in for_loops
        if step.opname == "FOR_ITER" or is_prefix:
            for_loops.add(step.offset)
    for step in steps.values():
        edges = (each for each in step.successors if each > step.offset or each not in for_loops)
        graph.add(step.offset, *edges, *step.handlers)
    try:
        graph.prepare()
    except CycleError:
        return True
    return False
