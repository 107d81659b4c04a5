"""Processes of this node that do not keep up with what those of other nodes say to them.

What    A pure machine: where much waits for a process, whoever calls it from elsewhere is told to
        hold its calls back, and told again when the process has caught up. So calls wait where
        they were made.
Never   drops a message. Ends a process but where a sender goes on without end, against its word.
Spec    docs/explanation/guarantees.md, "Overload".
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from zray.protocol import messages
from zray.protocol.ids import NODE_PREFIX_BYTES, ProcessId
from zray.protocol.limits import ACTOR_BACKLOG_BYTES_MAX
from zray.protocol.relay import kind_of, source_of

BEHIND_BYTES = 32 * 1024 * 1024
"""So much waits for a process that its callers are told."""
_CAUGHT_UP_BYTES = 8 * 1024 * 1024
_NODE_BYTES_MAX = 2 * ACTOR_BACKLOG_BYTES_MAX
"""From one node to a process that is behind. A caller with half of it unanswered gets an error
where it calls, so whoever sends more has done worse than not to hear us."""
_EACH_BYTES = 256
"""For what is remembered of a caller."""


class _Backlog:
    """What came for a process since it is behind."""

    __slots__ = ("nbytes", "told")

    def __init__(self) -> None:
        self.told: dict[ProcessId, None] = {}
        """Callers that hold their calls back."""
        self.nbytes: Counter[bytes] = Counter()
        """By node: its processes may be as many as it says."""


class Backlogs:
    """Who is behind, and who was told.

    Args:
        nbytes: returns what waits for a process.
        tell: called with a process elsewhere, one of ours, and whether that is behind.
        end: called with a process of ours for which there is no room.
    """

    def __init__(
        self,
        nbytes: Callable[[ProcessId], int],
        tell: Callable[[ProcessId, ProcessId, bool], object],
        end: Callable[[ProcessId], None],
    ) -> None:
        self._nbytes = nbytes
        self._tell = tell
        self._end = end
        self.behind: dict[ProcessId, _Backlog] = {}

    def grew(self, process: ProcessId, sealed: Sequence[bytes | memoryview]) -> None:
        """More than BEHIND_BYTES wait for a process, these envelopes last."""
        backlog = self.behind.get(process) or self.behind.setdefault(process, _Backlog())
        for envelope in sealed:
            source = source_of(envelope)
            if source not in backlog.told and kind_of(envelope) == messages.CALL:
                backlog.told[source] = None
                self._tell(source, process, True)
            node = source[:NODE_PREFIX_BYTES]
            backlog.nbytes[node] += len(envelope) + _EACH_BYTES
            if backlog.nbytes[node] > _NODE_BYTES_MAX:
                del self.behind[process]
                self._end(process)
                return

    def look(self) -> None:
        """See who has caught up, or is gone. Some times a second while anybody is behind."""
        for process, backlog in list(self.behind.items()):
            if self._nbytes(process) <= _CAUGHT_UP_BYTES:
                del self.behind[process]
                for source in backlog.told:
                    self._tell(source, process, False)
