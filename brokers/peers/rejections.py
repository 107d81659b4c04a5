"""Rejected handshakes in both directions, and banned peers, with the reasons for operators.

A peer that claims a role that its key does not allow, or whose release cannot use the cluster
version, is told the reason. It would otherwise wait for a reply forever. A peer that sends an
invalid or unauthorized message is disconnected and banned. This node never dials back a peer that
has not presented a member's key.
"""

import logging
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass

from zray.errors import RemoteProtocolError, SecurityError
from zray.net.peer_inbox import PeerInbox
from zray.net.peer_router import Sender
from zray.protocol import knobs, messages, peer_messages
from zray.protocol.codec import encode
from zray.protocol.ids import NodeId
from zray.protocol.link_packets import is_outbound_only, outbound_only_address, release_in_hello
from zray.protocol.roles import Role, may_claim
from zray.protocol.version import Release, own_release

from ..processes.outcomes import error_outcome
from .authorization import refused_calls
from .gateway_calls import GatewayCalls
from .members import LocalNode
from .relay import Relays
from .validation import RoleError

_log = logging.getLogger(__name__)


_MISMATCH = "it runs {there}, and this is {here}: install the same release on both"
_BANNED_MAX = knobs.rebuilds(1000)
"""The bans that are remembered. A peer with an older one is banned again at its next invalid
message."""


@dataclass(eq=False)
class Rejections:
    """The rejections that one node has sent and received."""

    _local: LocalNode
    _inbox: PeerInbox
    _relays: Relays
    cluster_version: Callable[[], int]
    on_banned: Callable[[NodeId, str], None]
    """Gets a banned peer and the reason, and drops it as a member."""

    def __post_init__(self) -> None:
        self._members = self._local.members
        self.by_address: dict[str, str] = {}
        """The reason for the last rejection by each address that this node dials."""
        self.silent: set[str] = set()
        """The addresses that have accepted this node's key but not sent LINK_HELLO yet."""
        self.no_room_at = float("-inf")
        """When this node last turned a peer away for lack of file descriptors."""
        self.count = 0
        """The number of messages that were rejected as invalid or unauthorized."""
        self._banned: OrderedDict[tuple[bytes, bytes], str] = OrderedDict()
        """The reason for each ban, by node id and key. The key is included so that a peer cannot
        get another one banned by using its id."""
        self.gateways = GatewayCalls(self.refuse_calls)

    # -- rejections by other nodes ---------------------------------------------------------------

    def rejected_by_peer(self, link: bytes, reason: str) -> None:
        """Record that a peer has rejected this node's key or its LINK_HELLO."""
        if link in self._members.joining:
            if self.by_address.get(self._members.joining[link]) == reason:
                return
            self.by_address[self._members.joining[link]] = reason
        where = link.decode() if link.startswith(b"tcp:") else link.hex()
        _log.warning(f"the link to {where} was refused: {reason}")

    def describe(self) -> list[str]:
        """Return a sentence for each address that this node still dials and that rejects it."""
        dialled = self._members.joining.values()
        return [
            f"{address.removeprefix('tcp://')} refuses this node: {reason}"
            for address, reason in self.by_address.items()
            if address in dialled
        ]

    def accepted_by_peer(self, link: bytes) -> None:
        """Record that a dialled peer has accepted this node's key."""
        address = self._members.joining[link]
        self.by_address.pop(address, None)
        self.silent.add(address)

    # -- rejections by this node -----------------------------------------------------------------

    def check_role(self, sender: Sender, details: peer_messages.NodeDetails) -> Role:
        """Return the role that a LINK_HELLO claims.

        If the sender may not have that role, or its release does not fit, this notifies the sender
        and raises RoleError.
        """
        claimed = details.role
        why = self._banned.get((sender.peer, sender.key), "") or self._mismatch(details.release)
        if not why and not may_claim(sender.role, claimed):
            why = f"its key is that of a {sender.role}, and it comes as a {claimed}"
        known = self._members.get(details.node) or self._local.membership.living.get(details.node)
        if not why and known is not None and known.role is not claimed:
            why = f"its name is that of a {known.role}"
        if not why and Role.NODE not in (claimed, self._local.role):
            why = self._refusal_of_driver(details)
        address = details.address
        if not why and is_outbound_only(address) and address != outbound_only_address(sender.peer):
            why = "its address is that of another node"
        if why:
            self._inbox.reject(sender, why)
            raise RoleError(f"{sender.peer.hex()} is refused: {why}")
        return claimed

    def _refusal_of_driver(self, details: peer_messages.NodeDetails) -> str:
        """Return why this remote driver refuses a link to another one, or ""."""
        if details.role is self._local.role is Role.GATEWAY:
            return "a gateway has no links to other gateways"
        is_own_name = details.bulk.name.startswith(details.node)
        return "" if is_own_name else "its name for transfers is that of another node"

    def _mismatch(self, theirs: Release) -> str:
        """Return why a peer's release cannot work with this node, or ""."""
        if not theirs.overlaps(own_release()):
            return (
                f"{theirs} cannot work with {own_release()}: install the same release on both, or"
                " upgrade by one release at a time"
            )
        return theirs.refusal(self.cluster_version())

    def read_other_version(self, sender: Sender, header: bytes) -> bool:
        """Handle the LINK_HELLO of a release without a common version. Return False for others."""
        theirs, ours = release_in_hello(header), own_release()
        if theirs is None or theirs.overlaps(ours):
            return False
        self._inbox.reject(sender, _MISMATCH.format(there=ours, here=theirs))
        reason = _MISMATCH.format(there=theirs, here=ours)
        self._members.refuse(sender.peer, RemoteProtocolError(f"{sender.address}: {reason}"))
        return True

    # -- bans ------------------------------------------------------------------------------------

    def ban(self, sender: Sender, reason: str) -> None:
        """Disconnect and ban a peer that has sent a message that no correct program sends."""
        self.count += 1
        peer = sender.peer, sender.key
        if peer not in self._banned:
            _log.warning(f"{sender.peer.hex()} at {sender.address} is shut out: {reason}")
            self._banned[peer] = reason
        while len(self._banned) > _BANNED_MAX:
            knobs.reached("_BANNED_MAX")
            self._banned.popitem(last=False)
        self.on_banned(sender.peer, f"it was shut out: {reason}")
        self._inbox.refuse(sender, "shut out")

    def is_banned(self, node: bytes) -> bool:
        """Return whether a node id is banned. Such a node is not dialled."""
        return any(name == node for name, _key in self._banned)

    def rows(self) -> list[dict[str, str]]:
        """Return the banned peers and the reasons, for display."""
        return [
            {"node": name.hex(), "key": key.decode(), "reason": reason}
            for (name, key), reason in self._banned.items()
        ]

    # -- calls of gateways -----------------------------------------------------------------------

    def refuse_calls(self, destination: bytes, source: bytes, payloads: list[bytes]) -> bool:
        """Reply with an error to a gateway's calls that are not allowed. Return False if they are.

        Raises RoleError if the message is not a call.
        """
        refused = refused_calls(payloads)
        if refused is None:
            return False
        self.count += 1
        error = SecurityError(
            f"the node has refused calls of a gateway: {refused.reason}. A gateway calls methods of"
            " actors with numbers, strings, bytes, lists, dicts and numpy arrays"
        )
        outcomes = [error_outcome(error)] * len(refused.numbers)
        replies = encode(messages.Replies(refused.numbers, outcomes, True))
        self._relays.send(source, [replies], destination)
        return True
