"""The operator's commands for the Raft members of the GCS: list, add, remove and lead.

Operators name nodes, whereas the GCS knows voter ids, so this module matches them by address. It
does not check whether a change is safe: the leader refuses one that would lose the quorum.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from zray.errors import GcsError, RemoteProtocolError
from zray.protocol.ids import NodeId

from ..gcs import commands as gcs_commands
from ..gcs.commands import Command, VoterStatus
from ..peers.membership import Membership
from .session import GcsSession

_CHANGES: dict[str, Callable[[bytes], Command]] = {
    "remove": gcs_commands.VoterRemove,
    "lead": gcs_commands.VoterLead,
}
OPERATOR_TIMEOUT_S = 8.0
"""The timeout for an operator's request to the GCS. It must be below the 10 s after which
zray/launch/admin_client.py considers this node dead."""


@dataclass(eq=False)
class VoterAdmin:
    """Runs the operator's commands on one node."""

    _membership: Membership
    _session: GcsSession
    request_replica: Callable[[NodeId, bool], None]
    """Asks a node to start or to stop keeping a replica of the GCS."""

    async def execute(self, op: str, node: NodeId | None) -> list[dict[str, Any]]:
        """Change the membership of one node's GCS process, and return the list of members.

        Args:
            op: "list", "add", "remove" or "lead".
            node: the node's id or the voter id; None for "list".

        Raises:
            RemoteProtocolError: the operation is unknown or lacks its node.
        """
        living = self._membership.living
        if op == "add" and node is not None:
            if node not in living:
                raise GcsError(f"node {node.hex()} is not there")
            self.request_replica(node, True)
        elif op in _CHANGES and node is not None:
            await self._request(_CHANGES[op](await self._voter_id(node)))
            if op == "remove" and node in living:
                self.request_replica(node, False)
        elif op != "list":
            raise RemoteProtocolError(f"invalid voter operation {op!r}")
        return [_row(each) for each in await self._request(gcs_commands.Voters())]

    async def _voter_id(self, node: NodeId) -> bytes:
        members = map(VoterStatus._make, await self._request(gcs_commands.Voters()))
        row = self._membership.living.get(node)
        for member in members:
            if member.voter_id == node or (row is not None and member.address == row.address):
                return member.voter_id
        text = f"no GCS process beside node {node.hex()} shares the tables"
        raise GcsError(f"{text}: `zray-node gcs` shows those that do")

    async def backup(self, cursor: bytes) -> Any:
        """Return one part of a backup; see brokers/gcs/backup.py."""
        return await self._request(gcs_commands.Backup(cursor))

    async def _request(self, command: Command) -> Any:
        return await self._session.call(command, timeout_s=OPERATOR_TIMEOUT_S)


def _row(voter: list[Any]) -> dict[str, Any]:
    voter_id, address, role, index, is_leader, silent_s = voter
    return {
        "voter_id": voter_id.hex(),
        "address": address.removeprefix("tcp://"),
        "role": "leader" if is_leader else role,
        "index": index,
        "silent_s": silent_s,
    }
