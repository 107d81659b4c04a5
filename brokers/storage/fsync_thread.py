"""A thread that brings files to disk once a second, so that whoever serves never waits for it.

What    Syncing calls what it is given, again and again; what fails is told of once, until it has
        succeeded again.
Never   outlives close(), unless the disk does not let it go.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from zray.errors import GcsError

_PATIENCE_S = 3.0


class Syncing:
    """See the module's docstring.

    Args:
        syncs: what to call; each may wait for the disk, and raise GcsError.
        every_s: seconds between two rounds.
    """

    def __init__(self, *syncs: Callable[[], None], every_s: float = 1.0) -> None:
        self._syncs = syncs
        self._every_s = every_s
        self._ended = threading.Event()
        self._failing: dict[Callable[[], None], str] = {}
        self._thread = threading.Thread(target=self._run, name="gcs-sync", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._ended.wait(self._every_s):
            for sync in self._syncs:
                try:
                    sync()
                except GcsError as error:
                    if self._failing.get(sync) != str(error):
                        self._failing[sync] = str(error)
                        print(f"a power loss would cost what is written now: {error}", flush=True)
                else:
                    if self._failing.pop(sync, None) is not None:
                        print("a power loss costs a second again, at the most", flush=True)

    def close(self) -> bool:
        """End; False where it hangs in the disk, and what it syncs must not be closed."""
        self._ended.set()
        self._thread.join(_PATIENCE_S)
        return not self._thread.is_alive()
