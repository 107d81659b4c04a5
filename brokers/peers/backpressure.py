"""Backpressure on the remote callers of a local process that does not keep up.

If the process's backlog passes the high-water mark, each remote caller is told to pause. When the
backlog has fallen to the low-water mark, they are told to resume. So calls wait at their callers.
No message is dropped; the process is ended only if a node keeps sending far beyond the limit.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from zray.protocol import codec, knobs, messages
from zray.protocol.ids import NODE_PREFIX_BYTES, ProcessId
from zray.protocol.limits import ACTOR_BACKLOG_BYTES_MAX
from zray.protocol.relay import kind_of, source_of

HIGH_WATER_BYTES = knobs.waits(32 * 1024 * 1024, tiny=16 << 10)
"""The backlog at which callers are told to pause, until a quarter of it is left."""
_NODE_BYTES_MAX = knobs.raises(2 * ACTOR_BACKLOG_BYTES_MAX)
"""The most that one node may send to a process that is behind. The process is then killed, and its
calls fail as after a crash. Correct callers get an error at half of this."""
_OVERHEAD_BYTES = 256
"""The overhead charged for each message, to cover the state kept about its caller."""


class _Backlog:
    """The traffic to a process since it fell behind."""

    __slots__ = ("nbytes", "paused")

    def __init__(self) -> None:
        self.paused: dict[ProcessId, None] = {}
        """The callers that have been told to pause."""
        self.nbytes: Counter[bytes] = Counter()
        """The bytes received from each node. A limit per process would not work, because a node can
        claim any number of processes."""


class Backpressure:
    """The local processes that are behind, and their paused callers.

    Args:
        nbytes: returns the size of a process's backlog.
        notify: called with a remote caller, a local process, and whether that process is behind.
        end: called with a local process whose backlog exceeds the limit.
    """

    def __init__(
        self,
        nbytes: Callable[[ProcessId], int],
        notify: Callable[[ProcessId, ProcessId, bool], object],
        end: Callable[[ProcessId], None],
    ) -> None:
        self._nbytes = nbytes
        self._notify = notify
        self._end = end
        self.behind: dict[ProcessId, _Backlog] = {}

    def backlog_grew(self, process: ProcessId, sealed: Sequence[bytes | memoryview]) -> None:
        """Account for envelopes that were added to a backlog above HIGH_WATER_BYTES."""
        backlog = self.behind.get(process) or self.behind.setdefault(process, _Backlog())
        for envelope in sealed:
            source = source_of(envelope)
            if source not in backlog.paused and kind_of(envelope) == codec.kind_of(messages.Call):
                knobs.reached("HIGH_WATER_BYTES")
                backlog.paused[source] = None
                self._notify(source, process, True)
            node = source[:NODE_PREFIX_BYTES]
            backlog.nbytes[node] += len(envelope) + _OVERHEAD_BYTES
            if backlog.nbytes[node] > _NODE_BYTES_MAX:
                knobs.reached("_NODE_BYTES_MAX")
                del self.behind[process]
                self._end(process)
                return

    def tick(self) -> None:
        """Resume the callers of processes that have caught up or died."""
        for process, backlog in list(self.behind.items()):
            if self._nbytes(process) <= HIGH_WATER_BYTES // 4:
                del self.behind[process]
                for source in backlog.paused:
                    self._notify(source, process, False)
