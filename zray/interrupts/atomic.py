"""Steps that no exception can split.

What    Ctrl-C, the handler of a signal, a time limit or a debugger's hook may raise between any two
        bytecodes of whoever calls zray. at_once() runs several functions of C with no bytecode
        between them: a message leaves a queue in the step that sends it, and is neither lost nor
        sent twice. What is done in steps of Python is written to be begun again: the new state
        first, and the note that it is to come last.
Never   takes a function written in Python: it would be interrupted like any other.
"""

from collections import deque
from collections.abc import Callable
from operator import call
from typing import Any, TypeVar

T = TypeVar("T")

run_all = deque[object](maxlen=0).extend
called: Any = call
"""run_all(map(called, functions, arguments)) is at_once() for functions of one argument, at half
its cost: for what is in the way of each call."""


def at_once(*steps: Callable[[], object]) -> None:
    """Call functions of C one after the other. One that raises ends it: let that be the first."""
    run_all(map(called, steps))


def move(source: deque[T], target: deque[T]) -> None:
    """Move the first of one queue to the end of another."""
    target.extend(map(call, (source.popleft,)))


def succeeds(attempt: Callable[[], object]) -> bool:
    """Whether what has just raised does not do it again.

    Then the exception was none of its own, but one from outside, which is meant for
    the program: a time limit's, say.
    """
    try:
        attempt()
    except Exception:
        return False
    return True
