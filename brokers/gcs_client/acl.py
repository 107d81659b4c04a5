"""The list of keys as a row of the GCS: who may join the cluster, whoever of it dies.

What    Every node takes the list from its watch. What was changed in the folder of an authority its
        node brings into the row, each time on top of what is there, by compare-and-set. The node
        beside which the GCS leads begins the row, and makes authorities of the members whose nodes
        have the tables.
Never   makes or revokes a key: people do, in a folder (zray/cli/keys.py).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

from zray.errors import GcsError, GcsUnavailableError, RemoteProtocolError, SecurityError
from zray.net.acl import Roster, read_roster
from zray.net.curve import ClusterKeys
from zray.protocol.packing import packb, unpack_plain

from ..gcs.commands import KEYS_TABLE, Command
from .session import GcsSession
from .watches import RangeUpdate

_KEY = b"list"


class KeyList:
    """That of one node's cluster.

    Args:
        session: with the GCS.
        keys: of this node.
        leads: whether the GCS leads beside this node.
        voters: returns the members whose nodes have the tables; none while some are not known.
    """

    def __init__(
        self,
        session: GcsSession,
        keys: ClusterKeys,
        *,
        leads: Callable[[], bool],
        voters: Callable[[], Collection[str]],
    ) -> None:
        self.trouble = ""
        """Why what was changed here does not reach the others, for people."""
        self._session = session
        self._keys = keys
        self._leads = leads
        self._voters = voters
        self._row: bytes | None = None
        self._agreed: Roster | None = None
        self._is_read = self._is_asked = False
        session.watch(KEYS_TABLE, b"", self._changed)

    def _changed(self, update: RangeUpdate) -> None:
        if update.reset:
            self._row = None
        for change in update.changes:
            if change.key == _KEY:
                self._row = change.value
        self._is_read = True
        self._agreed = None
        if self._row is not None:
            try:
                self._agreed = read_roster(unpack_plain(self._row))
            except (SecurityError, RemoteProtocolError) as error:
                print(f"the cluster's list of keys is none: {error}", flush=True)
        if self._agreed is not None and self._keys.agree(self._agreed):
            print(f"version {self._agreed.version} of the list of keys is in force", flush=True)
        self.look()

    def look(self) -> None:
        """Bring into the row what it lacks; a few times a second."""
        leads = self._leads()
        if not self._is_read or self._is_asked or not (leads or self._keys.is_authority):
            return
        agreed = self._agreed
        if not leads and (agreed is None or agreed.cluster != self._keys.roster.cluster):
            return
        try:
            wanted = self._keys.wanted(agreed, self._voters() if leads else ())
        except SecurityError as error:
            self.trouble = str(error)
            return
        if wanted == agreed:
            self.trouble = ""
            return
        how = ["missing", None] if self._row is None else ["value", self._row]
        compare = [[KEYS_TABLE, _KEY, *how]]
        put = [["put", KEYS_TABLE, _KEY, packb(wanted.plain())]]
        self._is_asked = True
        try:
            self._session.ask(Command("TRANSACT", (compare, put, [])), self._done)
        except GcsUnavailableError as error:
            self._done(None, error)

    def _done(self, _result: Any, error: GcsError | None) -> None:
        """It was done, or somebody else was first: the watch says what the row is now."""
        self._is_asked = False
        self.trouble = "" if error is None else str(error)
