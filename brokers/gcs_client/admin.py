"""The operator's commands for the Raft members of the GCS: list, add, remove and lead.

Operators name nodes, whereas the GCS knows voter ids, so this module matches them by address. It
does not check whether a change is safe: the leader refuses one that would lose the quorum.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zray.errors import GcsError, RemoteProtocolError, ZrayError
from zray.protocol.ids import NodeId

from ..gcs.commands import Command, VoterStatus
from .session import Done

_CHANGES = {"remove": "VOTER_REMOVE", "lead": "VOTER_LEAD"}

Reply = Callable[[Any, Exception | None], None]


class VoterAdmin:
    """Runs the operator's commands on one node.

    Args:
        request: GcsSession.request().
        address_of: returns the address of a living node, or "" if there is no such node.
        set_voter: tells a living node whether to run a GCS process, now and after its restarts.
    """

    def __init__(
        self,
        request: Callable[[Command, Done], None],
        address_of: Callable[[NodeId], str],
        set_voter: Callable[[NodeId, bool], None],
    ) -> None:
        self._set_voter = set_voter
        self._request = request
        self._address_of = address_of

    def execute(self, op: str, node: NodeId | None, reply: Reply) -> None:
        """List the members, or change the membership of one node's GCS process.

        Args:
            op: "list", "add", "remove" or "lead".
            node: the node's id or the voter id; None for "list".
            reply: receives the list of members after the change, or an error.

        Raises:
            RemoteProtocolError: the operation is unknown or lacks its node.
        """
        if op != "list" and (op not in (*_CHANGES, "add") or node is None):
            raise RemoteProtocolError(f"invalid voter operation {op!r}")
        if op == "add" and node is not None:
            if not self._address_of(node):
                reply(None, GcsError(f"node {node.hex()} is not there"))
                return
            self._set_voter(node, True)
            op = "list"

        def on_members(rows: Any, error: GcsError | None) -> None:
            if error is not None or node is None or op == "list":
                reply(None if error else [_row(each) for each in rows], error)
                return
            address = self._address_of(node)
            members = map(VoterStatus._make, rows)
            matches = [
                member.voter_id
                for member in members
                if member.address == address or member.voter_id == node
            ]
            if not matches:
                text = f"no GCS process beside node {node.hex()} shares the tables"
                reply(None, GcsError(f"{text}: `zray-node gcs` shows those that do"))
                return
            self._try_request(Command(_CHANGES[op], (matches[0],)), on_changed, reply)

        def on_changed(_result: Any, error: GcsError | None) -> None:
            if error is None:
                if op == "remove" and node is not None and self._address_of(node):
                    self._set_voter(node, False)
                self.execute("list", None, reply)
            else:
                reply(None, error)

        self._try_request(Command("VOTERS", ()), on_members, reply)

    def backup(self, cursor: bytes, reply: Reply) -> None:
        """Request one part of a backup; see brokers/gcs/backup.py."""
        self._try_request(Command("BACKUP", (cursor,)), reply, reply)

    def _try_request(self, command: Command, done: Done, reply: Reply) -> None:
        try:
            self._request(command, done)
        except ZrayError as error:
            reply(None, error)


def _row(voter: list[Any]) -> dict[str, Any]:
    voter_id, address, role, index, is_leader, silent_s = voter
    return {
        "voter_id": voter_id.hex(),
        "address": address.removeprefix("tcp://"),
        "role": "leader" if is_leader else role,
        "index": index,
        "silent_s": silent_s,
    }
