"""What people ask, and want, of the GCS processes that share a cluster's tables.

What    VoterQuestions lists them as rows for people, has a node start another one, and tells the
        leader to give one up, or to hand over to it. People know nodes; the GCS knows voters, by
        their addresses.
Never   judges whether that is wise: the leader refuses what would cost the tables.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.errors import GcsError, RemoteProtocolError, ZrayError
from zray.protocol.ids import NodeId

from ..gcs.commands import Command, VoterStatus
from .session import Done

_CHANGES = {"remove": "VOTER_REMOVE", "lead": "VOTER_LEAD"}

Answer = Callable[[Any, Exception | None], None]


class VoterQuestions:
    """Those of one node.

    Args:
        ask: GcsSession.ask().
        address_of: returns where a living node is reached; "": there is none of this id.
        tell: tells a living node whether it is to have the tables, from its next start on too.
    """

    def __init__(
        self,
        ask: Callable[[Command, Done], None],
        address_of: Callable[[NodeId], str],
        tell: Callable[[NodeId, bool], None],
    ) -> None:
        self._tell = tell
        self._ask = ask
        self._address_of = address_of

    def ask(self, op: str, node: NodeId | None, answer: Answer) -> None:
        """List them, or change what the one beside a node is.

        Args:
            op: list, add, remove or lead.
            node: beside which it is, or its own id; None: for a list.
            answer: gets the rows as they are then.

        Raises RemoteProtocolError for any other wish.
        """
        if op != "list" and (op not in (*_CHANGES, "add") or node is None):
            raise RemoteProtocolError(f"nobody knows how to {op!r} a voter")
        if op == "add" and node is not None:
            if not self._address_of(node):
                answer(None, GcsError(f"node {node.hex()} is not there"))
                return
            self._tell(node, True)
            op = "list"

        def listed(rows: Any, error: GcsError | None) -> None:
            if error is not None or node is None or op == "list":
                answer(None if error else [_row(each) for each in rows], error)
                return
            address = self._address_of(node)
            members = map(VoterStatus._make, rows)
            found = [
                one.voter_id for one in members if one.address == address or one.voter_id == node
            ]
            if not found:
                text = f"no GCS process beside node {node.hex()} shares the tables"
                answer(None, GcsError(f"{text}: `zray-node gcs` shows those that do"))
                return
            self._try(Command(_CHANGES[op], (found[0],)), changed, answer)

        def changed(_result: Any, error: GcsError | None) -> None:
            if error is None:
                if op == "remove" and node is not None and self._address_of(node):
                    self._tell(node, False)
                self.ask("list", None, answer)
            else:
                answer(None, error)

        self._try(Command("VOTERS", ()), listed, answer)

    def backup(self, place: bytes, answer: Answer) -> None:
        """Ask for a part of the tables; see brokers/gcs/backup.py."""
        self._try(Command("BACKUP", (place,)), answer, answer)

    def _try(self, command: Command, done: Done, answer: Answer) -> None:
        try:
            self._ask(command, done)
        except ZrayError as error:
            answer(None, error)


def _row(voter: list[Any]) -> dict[str, Any]:
    identity, address, role, index, leads, silent_s = voter
    return {
        "voter_id": identity.hex(),
        "address": address.removeprefix("tcp://"),
        "role": "leader" if leads else role,
        "index": index,
        "silent_s": silent_s,
    }
