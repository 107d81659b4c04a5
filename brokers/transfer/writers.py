"""The threads that copy received chunks into the segment.

With several lanes, that copy would limit the node to what one core can write. The threads start
when chunks queue up, and hold no GIL while they commit pages and copy.
"""

import threading
from collections import deque
from collections.abc import Callable
from queue import SimpleQueue

from msgspec import Struct

from zray.store.segment import Segment

from .commands import Peer
from .copies import Copy


class Write(Struct):
    """A received chunk and its place in the segment."""

    peer: Peer
    pull: int
    chunk: int
    copy: Copy
    offset: int
    nbytes: int
    is_fresh: bool
    data: bytes | memoryview
    error: Exception | None = None


class Writers:
    """A pool of writer threads. Only one thread may use it.

    Args:
        count_max: the most threads. With 0, the caller's thread writes.
        wake: called from a writer thread when finished() has something to return.
    """

    def __init__(self, segment: Segment, count_max: int, wake: Callable[[], object]) -> None:
        self._segment = segment
        self._count_max = count_max
        self._wake = wake
        self._threads: list[threading.Thread] = []
        self._queue: SimpleQueue[Write | None] = SimpleQueue()
        self.done: deque[Write] = deque()
        self.pending_count = 0
        """The number of writes that finished() has not returned yet."""

    def submit(self, write: Write, *, is_parallel: bool) -> None:
        """Start a write. Unless it ``is_parallel``, it is finished when the call returns."""
        self.pending_count += 1
        if is_parallel and len(self._threads) < min(self.pending_count, self._count_max):
            self._start_thread()
        if is_parallel and self._threads:
            self._queue.put(write)
        else:
            self._perform(write)

    def finished(self) -> Write | None:
        """Return the next write that has succeeded or has an error."""
        if not self.done:
            return None
        self.pending_count -= 1
        return self.done.popleft()

    def stop(self) -> None:
        """Finish the queued writes and end the threads. A later write starts them again."""
        for _ in self._threads:
            self._queue.put(None)
        while self._threads:
            self._threads.pop().join()

    def _start_thread(self) -> None:
        thread = threading.Thread(target=self._run, name="zray-bulk-writer", daemon=True)
        try:
            thread.start()
        except RuntimeError:
            return  # The process has no thread to spare, so the present ones do the work.
        self._threads.append(thread)

    def _run(self) -> None:
        while (write := self._queue.get()) is not None:
            self._perform(write)
            self._wake()

    def _perform(self, write: Write) -> None:
        data, write.data = write.data, b""
        try:
            if write.is_fresh:
                self._segment.commit(write.offset, write.nbytes)
            self._segment.fill(write.offset, write.nbytes, data)
        except Exception as error:  # The transfer thread handles it.
            write.error = error
        self.done.append(write)
