"""The GroupStore of a cluster, which keeps the placement group table in the GCS.

The GCS session resends unanswered commands and deduplicates them, so each transaction is applied
once. A standalone node does not import this module.
"""

from typing import Any

from zray.errors import ZrayError

from ..gcs import commands as gcs_commands
from ..gcs.commands import Command
from ..gcs_client.session import REQUEST_TIMEOUT_S, GcsSession
from ..gcs_client.watches import RangeUpdate
from .store import Done, OnChange
from .transactions import TABLE, Transaction


class GcsStore:
    """A GroupStore on a GCS session.

    Args:
        on_change: called with the whole table whenever the session has read it, and then with each
            change.
    """

    def __init__(self, session: GcsSession, on_change: OnChange) -> None:
        self._session = session
        self._on_change = on_change
        session.watch(TABLE, b"", self._changed)

    def _changed(self, update: RangeUpdate) -> None:
        self._on_change(update.reset, [(change.key, change.value) for change in update.changes])

    def transact(self, transaction: Transaction, done: Done, *, no_timeout: bool = False) -> None:
        """Apply the writes if all comparisons hold, and call `done` with whether they did.

        Args:
            done: gets an error if the GCS does not reply in time.
            no_timeout: keep retrying for as long as the session lasts.
        """

        def on_result(result: Any, error: Exception | None) -> None:
            done(None if error is not None else bool(result[0]), error)

        compare, operations = transaction
        self._request(
            gcs_commands.Transact(compare, operations, []), on_result, no_timeout=no_timeout
        )

    def get(self, key: bytes, done: Done) -> None:
        """Call `done` with the value of a key, or with None."""

        def on_result(row: Any, error: Exception | None) -> None:
            done(None if error is not None or row is None else row[0], error)

        self._request(gcs_commands.Get(TABLE, key), on_result, no_timeout=False)

    def _request(self, command: Command, done: Done, *, no_timeout: bool) -> None:
        timeout_s = float("inf") if no_timeout else REQUEST_TIMEOUT_S
        try:
            self._session.request(command, done, timeout_s=timeout_s)
        except ZrayError as error:
            done(None, error)
        else:
            self._session.flush()
