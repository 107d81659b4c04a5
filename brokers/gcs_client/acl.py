"""Keeps the cluster's authorized keys in sync with their row in the GCS.

Every node watches the row. An operator changes the keys in an authority's directory
(zray/cli/keys.py), and that node merges the change into the row with compare-and-set. The leader's
node creates the row, and makes the voters' nodes authorities.
"""

import logging
from collections.abc import Callable, Collection
from typing import Any

from zray.errors import GcsError, GcsUnavailableError, RemoteProtocolError, SecurityError
from zray.net.acl import Acl, parse_acl
from zray.net.curve import ClusterKeys
from zray.protocol.packing import packb, unpack_plain

from ..gcs import commands as gcs_commands
from ..gcs.commands import KEYS_TABLE
from .session import GcsSession
from .watches import RangeUpdate

_log = logging.getLogger(__name__)

_KEY = b"list"


class AclSync:
    """Synchronizes one node's keys with the GCS.

    Args:
        keys: this node's keys.
        is_leader: returns whether this node's GCS process is the leader.
        voters: returns the key list's members that run voters, or none while any voter is unknown.
    """

    def __init__(
        self,
        session: GcsSession,
        keys: ClusterKeys,
        *,
        is_leader: Callable[[], bool],
        voters: Callable[[], Collection[str]],
    ) -> None:
        self.error = ""
        """The reason why local changes do not reach the GCS, for the operator."""
        self._session = session
        self._keys = keys
        self._is_leader = is_leader
        self._voters = voters
        self._row: bytes | None = None
        self._agreed: Acl | None = None
        self._is_read = self._is_in_flight = False
        session.watch(KEYS_TABLE, b"", self._on_update)

    def _on_update(self, update: RangeUpdate) -> None:
        if update.reset:
            self._row = None
        for change in update.changes:
            if change.key == _KEY:
                self._row = change.value
        self._is_read = True
        self._agreed = None
        if self._row is not None:
            try:
                self._agreed = parse_acl(unpack_plain(self._row))
            except (SecurityError, RemoteProtocolError) as error:
                _log.warning(f"the cluster's list of keys is invalid: {error}")
        if self._agreed is not None and self._keys.apply_agreed(self._agreed):
            _log.info(f"version {self._agreed.version} of the list of keys is in force")
        self.tick()

    def tick(self) -> None:
        """Write any local changes to the row. Call this a few times a second."""
        is_leader = self._is_leader()
        if not self._is_read or self._is_in_flight or not (is_leader or self._keys.is_authority):
            return
        agreed = self._agreed
        if not is_leader and (agreed is None or agreed.cluster != self._keys.acl.cluster):
            return
        try:
            desired = self._keys.propose(agreed, self._voters() if is_leader else ())
        except SecurityError as error:
            self.error = str(error)
            return
        if desired == agreed:
            self.error = ""
            return
        condition = ["missing", None] if self._row is None else ["value", self._row]
        compare = [[KEYS_TABLE, _KEY, *condition]]
        put = [["put", KEYS_TABLE, _KEY, packb(desired.to_plain())]]
        self._is_in_flight = True
        try:
            self._session.request(gcs_commands.Transact(compare, put, []), self._on_reply)
        except GcsUnavailableError as error:
            self._on_reply(None, error)

    def _on_reply(self, _result: Any, error: GcsError | None) -> None:
        """Finish a write. Even if it lost the race, the watch delivers the current row."""
        self._is_in_flight = False
        self.error = "" if error is None else str(error)
