"""What this program prints while its threads do, for tests that look at it again and again.

What    log_forwarder() yields what was written to stdout and stderr so far.
Never   loses a line: capfd and capsys lose what another thread prints while they are read.
"""

from __future__ import annotations

import contextlib
import io
from collections.abc import Callable, Iterator


@contextlib.contextmanager
def printed() -> Iterator[Callable[[], str]]:
    """Keep what is printed: call what this yields to see it."""
    kept = io.StringIO()
    with contextlib.redirect_stdout(kept), contextlib.redirect_stderr(kept):
        yield kept.getvalue
