"""Which keys count, told to those who don't read it in the GCS; and who was seen with which key.

What    Nodes follow the list in the GCS (brokers/gcs_client/acl.py). Authorities send it to
        the nodes of drivers and gateways that are linked to them, at once when it has changed and
        to each that joins; who gets a newer one keeps it. Who dials a node learns here which key
        that node was last seen with.
Never   changes the list; takes one from who is no authority.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from typing import Any

from zray import errors
from zray.net.curve import ClusterKeys
from zray.net.peer_router import LinkInbox, Sender
from zray.protocol import peer_messages
from zray.protocol.roles import Role

from .members import Member, Members
from .validation import BreachError

_ADDRESSES_MAX = 10_000


class RosterSharing:
    """The list of keys as one node tells and hears of it.

    Args:
        members: the other nodes, and the links to them.
        inbox: that of this node's links.
        keys: this node's; None: the cluster has none, and nothing is told.
        role: of this node.
        key_role: of the key that this node shows.
    """

    def __init__(
        self,
        members: Members,
        inbox: LinkInbox,
        keys: ClusterKeys | None,
        *,
        role: Role,
        key_role: Role,
    ) -> None:
        self._members = members
        self._inbox = inbox
        self._keys = keys
        self._role = role
        self._key_role = key_role
        self._told = 0 if keys is None else keys.roster.version
        self._shown: OrderedDict[str, bytes] = OrderedDict()
        self.trouble = ""
        """Why keys can't be read now; nobody new is let in while they can't."""

    # -- telling ---------------------------------------------------------------------------------

    def serve(self) -> None:
        """Tell all, where the list is another one than they were told; free of cost otherwise.

        Whoever has just joined with a new key is about to dial them.
        """
        keys = self._keys
        if keys is None or keys.roster.version == self._told or keys.changes:
            return  # What is changed here and nowhere else may get another version.
        self._told = keys.roster.version
        for member in list(self._members.values()):
            self.joined(member)

    def joined(self, member: Member) -> None:
        """Tell the node of a driver or a gateway that has joined."""
        keys = self._keys
        if keys is None or not keys.is_authority or self._role is not Role.NODE:
            return
        if member.role is Role.NODE:
            return
        roster = keys.roster
        if keys.role_of(member.key, retired=True) is not Role.NODE:
            roster = roster.of_nodes_and(keys.member_of(member.key))
        self._members.send(member.node, peer_messages.ROSTER, roster.plain())

    def heard(self, sender: Sender, plain: Any) -> None:
        """ROSTER: take it where it is newer.

        Raises BreachError where it is not the sender's to change, SecurityError where it is no list
        of this cluster.
        """
        keys = self._keys
        is_authority = self.is_authority(sender.key)
        if keys is None or (not is_authority and self._role is Role.NODE):
            raise BreachError("ROSTER of who may not change the list of keys")
        if self._key_role is not Role.NODE and Role.NODE in keys.roles:
            return  # The folder is a node's as well, which has the whole list.
        if not is_authority:
            # It may have become one since these keys were made, and nobody who was one lives.
            print(
                f"the list of keys stays as it is: {sender.address} may not change it", flush=True
            )
        elif keys.adopt(plain, sender.key):
            print(f"version {keys.roster.version} of the list of keys is in force", flush=True)

    def is_authority(self, key: bytes) -> bool:
        """Return whether who holds a key may change the list."""
        keys = self._keys
        return keys is None or keys.member_of(key) in keys.roster.authorities

    # -- some times a second ---------------------------------------------------------------------

    def sweep(self) -> None:
        """Read changed keys, and end what is open by right of keys that were revoked."""
        try:
            self._inbox.sweep()
        except errors.SecurityError as error:
            if str(error) != self.trouble:
                print(f"nobody new is let in: {error}", flush=True)
            self.trouble = str(error)
        else:
            self.trouble = ""
        self._members.links.sweep()

    # -- which key to expect ---------------------------------------------------------------------

    def shows(self, address: str, key: bytes) -> None:
        """A node at this address was seen with this key, or has said that it shows it."""
        if self._keys is not None and key:
            self._shown.pop(address, None)
            self._shown[address] = key
            if len(self._shown) > _ADDRESSES_MAX:
                self._shown.popitem(last=False)

    def expected_at(self, address: str) -> list[bytes]:
        """Return by which key a node at this address is known; none: it may be any node."""
        key = self._shown.get(address)
        return [] if key is None else [key]

    def members_at(self, addresses: Collection[str]) -> set[str]:
        """Return whose nodes are at these addresses; none where one of them is not known."""
        keys = self._keys
        if keys is None or not all(address in self._shown for address in addresses):
            return set()
        found = {keys.member_of(self._shown[address]) for address in addresses}
        return set() if "" in found else found
