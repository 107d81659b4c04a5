"""The fencing token of a journaled actor, which keeps growing when the actor gets a new id.

The token is an offset plus the incarnation. The journal has the latest token before user code can
read it, and a resumed actor continues from there. A replica may lack the latest record, but the
offset of an actor id never falls, and its incarnation grows.
"""

import threading

from zray.journal.journal import Journal
from zray.journal.journal_reader import FENCING, Fencing, JournalContents
from zray.protocol import knobs
from zray.protocol.packing import packb

from ..methods.instance import Instance
from .durability import Durability

_UNRECORDED_MAX = knobs.tunes(1_000_000)
"""Earlier releases stored no token. Their actors continue above any plausible one."""


def next_fencing(contents: JournalContents, actor: bytes, incarnation: int) -> Fencing:
    last = contents.fencing
    if last is None:
        is_resumed = contents.origin is not None and contents.origin.actor != actor
        last = Fencing(b"", 0, _UNRECORDED_MAX if is_resumed else 0)
    offset = max(last.offset, last.token - incarnation) if last.actor == actor else last.token
    return Fencing(actor, offset, offset + incarnation + 1)


class FencingToken:
    """The token of one incarnation. A start that fails before it is read writes nothing."""

    def __init__(self, instance: Instance, journal: Journal, durability: Durability | None) -> None:
        self._instance, self._journal, self._durability = instance, journal, durability
        self._record: Fencing | None = None
        self._is_written = self._is_synced = False
        self._lock = threading.Lock()

    def load(self, contents: JournalContents) -> None:
        instance = self._instance
        self._record = next_fencing(contents, instance.actor, instance.incarnation)
        instance.info.fencing_token = self._read

    def write(self, *, again: bool = False) -> None:
        """Append the record, `again` if the journal is about to drop the earlier one."""
        with self._lock:
            if again or not self._is_written:
                self._journal.append(FENCING, packb(self._record))
                self._is_written = True

    def _read(self) -> int:
        assert self._record is not None
        self.write()
        if self._durability is not None and not self._is_synced:
            self._durability.sync()
            self._is_synced = True
        return self._record.token
