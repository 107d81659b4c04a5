"""Distributes the list of authorized keys to the peers that do not read it from the GCS.

Full nodes watch the list in the GCS (brokers/gcs_client/acl.py). A node that is an authority sends
it to each linked client and gateway, when the peer joins and whenever the list changes. The
receiver accepts a newer version, and only from an authority.

This module also remembers the key that was last seen at each address, so that a node knows which
key to expect when it dials.
"""

import logging
from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING

from zray import errors
from zray.net.peer_router import Sender
from zray.protocol import knobs, peer_messages
from zray.protocol.roles import Role

from .members import LocalNode, Member
from .validation import BreachError

if TYPE_CHECKING:
    from zray.net.curve import ClusterKeys
    from zray.net.peer_inbox import PeerInbox

_log = logging.getLogger(__name__)


_ADDRESSES_MAX = knobs.rebuilds(10_000)
"""Beyond this many addresses, the oldest that no living node has is forgotten. A node announces
its key again when it joins."""


@dataclass(eq=False)
class KeyListSharing:
    """Sends and receives the key list for one node."""

    _local: LocalNode
    _inbox: PeerInbox
    _keys: ClusterKeys | None
    _key_role: Role
    """The role of the key that this node presents."""

    def __post_init__(self) -> None:
        self._sent_version = 0 if self._keys is None else self._keys.acl.version
        self._key_at: OrderedDict[str, bytes] = OrderedDict()
        self.seen: dict[str, str] = {}
        """For each member that has been linked, the newest key in the list at that time."""
        self.error = ""
        """The reason why the keys cannot be read, or "". No new peer is admitted meanwhile."""
        self._local.members.on_any_peer(peer_messages.AclUpdate, self.on_key_list)

    # -- distribution ----------------------------------------------------------------------------

    @property
    def own_member(self) -> str:
        """The member whose key this node presents, or "client" in a cluster without keys."""
        keys = self._keys
        return str(Role.CLIENT) if keys is None else keys.member(self._key_role)

    def serve(self) -> None:
        """Send the list to all peers if it has changed. This is cheap otherwise.

        It runs in every iteration, because a node that has just joined with a new key is about to
        dial those peers.
        """
        keys = self._keys
        if keys is None or keys.acl.version == self._sent_version or keys.pending_changes:
            return  # Local changes that the GCS has not accepted may still get another version.
        self._sent_version = keys.acl.version
        listed = {key.member for key in keys.acl.keys}
        self.seen = {member: key for member, key in self.seen.items() if member in listed}
        for member in list(self._local.members.values()):
            self.send_to(member)

    def send_to(self, member: Member) -> None:
        """Send the list to a member if it is a client or a gateway."""
        keys = self._keys
        if keys is None or not keys.is_authority or self._local.role is not Role.NODE:
            return
        self.seen[keys.member_of(member.key)] = keys.acl.keys[-1].public.decode()
        if member.role is Role.NODE:
            return
        roster = keys.acl
        if keys.role_of(member.key, retired=True) is not Role.NODE:
            roster = roster.visible_to(keys.member_of(member.key))
        self._local.members.send(member.node, peer_messages.AclUpdate(roster.to_plain()))

    def on_key_list(self, sender: Sender, message: peer_messages.AclUpdate) -> None:
        """Handle ACL_UPDATE: accept the list if it is newer.

        Raises BreachError if the sender may not change the list, and SecurityError if the list
        belongs to another cluster.
        """
        keys = self._keys
        is_authority = self.is_authority(sender.key)
        if keys is None or (not is_authority and self._local.role is Role.NODE):
            raise BreachError("ACL_UPDATE from a peer that may not change the list of keys")
        if self._key_role is not Role.NODE and Role.NODE in keys.roles:
            return  # A full node shares this key directory and keeps the complete list there.
        if not is_authority:
            # This need not be a breach: the sender may have become an authority after these keys
            # were made, and all earlier authorities may be gone.
            _log.warning(f"the list of keys stays as it is: {sender.address} may not change it")
        elif keys.apply_received(message.acl, sender.key):
            _log.info(f"version {keys.acl.version} of the list of keys is in force")

    def is_authority(self, key: bytes) -> bool:
        """Return whether the holder of a key may change the list."""
        keys = self._keys
        return keys is None or keys.member_of(key) in keys.acl.authorities

    # -- reloading -------------------------------------------------------------------------------

    def tick(self) -> None:
        """Reload changed keys, and close the connections of revoked keys."""
        try:
            self._inbox.tick()
        except errors.SecurityError as error:
            if str(error) != self.error:
                _log.warning(f"no new peer is let in: {error}")
            self.error = str(error)
        else:
            self.error = ""
        self._local.members.links.tick()

    # -- expected keys ---------------------------------------------------------------------------

    def record_key(self, address: str, key: bytes) -> None:
        """Record the key that the node at an address has presented or announced."""
        if self._keys is not None and key:
            self._key_at.pop(address, None)
            self._key_at[address] = key
            if len(self._key_at) > _ADDRESSES_MAX:
                knobs.reached("_ADDRESSES_MAX")
                in_use = {address, *(row.address for row in self._local.membership.living.values())}
                oldest = next((each for each in self._key_at if each not in in_use), None)
                if oldest is not None:
                    del self._key_at[oldest]

    def expected_at(self, address: str) -> list[bytes]:
        """Return the key expected at an address. An empty list admits any node's key."""
        key = self._key_at.get(address)
        return [] if key is None else [key]

    def members_at(self, addresses: Collection[str]) -> set[str]:
        """Return the names of the members at these addresses, or none if any of them is unknown."""
        keys = self._keys
        if keys is None or not all(address in self._key_at for address in addresses):
            return set()
        names = {keys.member_of(self._key_at[address]) for address in addresses}
        return set() if "" in names else names
