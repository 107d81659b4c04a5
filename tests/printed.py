"""Captures output for tests that poll it while other threads print.

capfd and capsys lose the lines that another thread prints while the test reads them.
"""

import contextlib
import io
import re
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def printed() -> Iterator[Callable[[], str]]:
    """Capture stdout and stderr, and yield a function that returns the output so far."""
    kept = io.StringIO()
    with contextlib.redirect_stdout(kept), contextlib.redirect_stderr(kept):
        yield kept.getvalue


def without_preload_advice(output):
    """Remove the one message that a healthy program gets if the machine is slow."""
    return re.sub(r".*have each spent more than a second importing.*\n?", "", output)
