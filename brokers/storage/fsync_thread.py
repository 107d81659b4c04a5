"""A thread that syncs files once a second, so that the event loop never waits for the disk."""

import logging
import threading
from collections.abc import Callable

from zray.errors import GcsError

from .sync_timer import SyncTimer

_log = logging.getLogger(__name__)

_JOIN_TIMEOUT_S = 3.0


class FsyncThread:
    """Calls sync functions periodically. It logs each failure once, and the recovery from it.

    Args:
        syncs: the functions to call. Each may block on the disk and raise GcsError.
        every_s: the seconds between two rounds.
    """

    def __init__(self, *syncs: Callable[[], None], every_s: float = 1.0) -> None:
        self._syncs = syncs
        self._every_s = every_s
        self.timer = SyncTimer()
        self._stopped = threading.Event()
        self._failing: dict[Callable[[], None], str] = {}
        self._thread = threading.Thread(target=self._run, name="gcs-sync", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopped.wait(self._every_s):
            for sync in self._syncs:
                try:
                    with self.timer:
                        sync()
                except GcsError as error:
                    if self._failing.get(sync) != str(error):
                        self._failing[sync] = str(error)
                        _log.warning(
                            "a power loss would now lose recent writes, because syncing fails:"
                            f" {error}"
                        )
                else:
                    if self._failing.pop(sync, None) is not None:
                        _log.warning(
                            "syncing works again: a power loss would lose at most a second of"
                            " writes"
                        )

    def close(self) -> bool:
        """Stop the thread. Return False if it hangs in the disk; its files must then stay open."""
        self._stopped.set()
        self._thread.join(_JOIN_TIMEOUT_S)
        return not self._thread.is_alive()
