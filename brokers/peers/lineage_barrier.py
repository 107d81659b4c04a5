"""Keeps a reference from leaving its node until its lineage has been replicated.

Otherwise the node could die just after another node got the reference, and lineage reconstruction
would be impossible. Lineage is replicated in rounds. After a process has shared a reference, its
messages to other nodes wait for the round that includes that reference. A process that shares
nothing never waits.

If the replica node stalls, the messages wait until its lease has expired and another node has the
replica.
"""

from collections import deque

from zray.protocol.ids import ProcessId


class LineageBarrier[Outgoing]:
    """The outgoing messages of local processes that must not leave the node yet."""

    def __init__(self) -> None:
        self.awaited_round: dict[ProcessId, int] = {}
        """The round that each process waits for after it has shared a reference."""
        self._started_round = self._finished_round = 0
        """The last round that has started, and the last round that has been replicated."""
        self._waiting: dict[ProcessId, deque[tuple[int, int, Outgoing]]] = {}
        """The (round, size, message) entries of each process, in order."""
        self._nbytes: dict[ProcessId, int] = {}

    @property
    def is_open(self) -> bool:
        """Whether no message is held back."""
        return not self._waiting

    @property
    def is_replicating(self) -> bool:
        """Whether a round is in progress."""
        return self._started_round > self._finished_round

    def reference_shared(self, process: ProcessId) -> None:
        """Make a process that has shared a reference wait for the next round."""
        self.awaited_round[process] = self._started_round + 1

    def references_received(self, process: ProcessId) -> None:
        """Make a process that has received local references wait too: they may just have been
        shared.
        """
        if self.awaited_round:
            self.awaited_round[process] = max(self.awaited_round.values())

    def hold_back(self, process: ProcessId, message: Outgoing, nbytes: int) -> None:
        """Hold back a message of a process that is in `awaited_round`."""
        waiting = self._waiting.setdefault(process, deque())
        waiting.append((self.awaited_round[process], nbytes, message))
        self._nbytes[process] = self.nbytes(process) + nbytes

    def nbytes(self, process: ProcessId) -> int:
        """Return the size of a process's held messages."""
        return self._nbytes.get(process, 0)

    def start_round(self) -> None:
        """Start a round, which includes all lineage recorded so far."""
        self._started_round += 1

    def finish_round(self) -> None:
        """Finish the round: another node has the lineage, or no node could take it."""
        self._finished_round = self._started_round

    def pop_ready(self) -> list[Outgoing]:
        """Remove and return the messages that may leave, in order for each process."""
        ready: list[Outgoing] = []
        for process, awaited in list(self.awaited_round.items()):
            waiting = self._waiting.get(process)
            while waiting and waiting[0][0] <= self._finished_round:
                _round, nbytes, message = waiting.popleft()
                self._nbytes[process] -= nbytes
                ready.append(message)
            if not waiting:
                self._waiting.pop(process, None)
                self._nbytes.pop(process, None)
                if awaited <= self._finished_round:
                    del self.awaited_round[process]
        return ready

    def flush_process(self, process: ProcessId) -> list[Outgoing]:
        """Remove and return all messages of a dead process. They must precede the notice of its
        death.
        """
        self.awaited_round.pop(process, None)
        self._nbytes.pop(process, None)
        return [message for _round, _nbytes, message in self._waiting.pop(process, ())]
