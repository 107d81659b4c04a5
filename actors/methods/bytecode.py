"""Finds the `while` loops of a function in the control-flow graph of its bytecode."""

import dis
from functools import lru_cache
from graphlib import CycleError, TopologicalSorter
from types import CodeType
from typing import Any

from zray.protocol import knobs

_NO_FALLTHROUGH = ("JUMP_", "RETURN_VALUE", "RAISE_", "RERAISE")


@lru_cache(maxsize=knobs.memoized(256))
def has_while_loop(code: CodeType) -> bool:
    """Return whether the control-flow graph of a function has a cycle other than a `for` loop.

    A backward jump proves nothing: an `except` clause returns with one.
    """
    listing: Any = dis.Bytecode(code)
    instructions, for_loops, graph = [*listing], set[int](), TopologicalSorter[int]()
    for each in reversed(instructions):
        is_prefix = each.opname == "EXTENDED_ARG" and each.offset + 2 in for_loops
        if each.opname == "FOR_ITER" or is_prefix:
            for_loops.add(each.offset)
    for each, following in zip(instructions, [*instructions[1:], None], strict=True):
        is_last = each.opname.startswith(_NO_FALLTHROUGH) and "_IF_" not in each.opname
        successors = [] if is_last or following is None else [following.offset]
        if each.opcode in dis.hasjrel and each.opname != "END_ASYNC_FOR":
            successors.append(each.argval)
        edges = (at for at in successors if at > each.offset or at not in for_loops)
        handlers = (e.target for e in listing.exception_entries if e.start <= each.offset < e.end)
        graph.add(each.offset, *edges, *handlers)
    try:
        graph.prepare()
    except CycleError:
        return True
    return False
