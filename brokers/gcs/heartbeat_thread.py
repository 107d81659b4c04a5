"""Who answers beats while the GCS waits for its disk.

What    A commit may take seconds: it is large, or others use the disk. Nodes whose beats are not
        answered meanwhile let their actors stand still, and give themselves up in the end. So when
        one lasts, a thread takes the place of the one that is in it, for beats alone.
Never   runs beside the thread that it relieves, but for the system call that this one is in; goes
        on for one that hangs elsewhere than in the disk: another process would do better.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

_AFTER_S = 0.2
_HANG_S = 2.0
"""So long a commit may last that is not in the disk."""


class Relief:
    """See the module's docstring.

    Args:
        answer: does what can't wait, quickly; called with monotonic time in seconds.
    """

    def __init__(self, answer: Callable[[float], None]) -> None:
        self._answer = answer
        self._since: float | None = None
        self._turn = threading.Lock()
        self._ended = threading.Event()
        self._thread = threading.Thread(target=self._run, name="gcs-relief", daemon=True)
        self._thread.start()

    def __enter__(self) -> None:
        """A commit begins; the caller, the process's main thread, touches nothing until its end."""
        self._since = time.monotonic()

    def __exit__(self, *_error: object) -> None:
        """It is over, and so is whatever was done meanwhile."""
        with self._turn:
            self._since = None

    def _run(self) -> None:
        while not self._ended.wait(_AFTER_S / 2):
            since = self._since
            if since is None or time.monotonic() - since < _AFTER_S:
                continue
            with self._turn:
                now = time.monotonic()
                if self._since == since and (now - since < _HANG_S or _is_in_the_disk()):
                    self._answer(now)

    def close(self) -> None:
        """End the thread."""
        self._ended.set()
        self._thread.join()


def _is_in_the_disk() -> bool:
    """Return whether the main thread waits for a disk, by the kernel's word; True without one."""
    try:
        with open("/proc/self/stat", "rb") as stat:
            return stat.read().rpartition(b")")[2].split()[0] == b"D"
    except OSError:
        return True
