"""Who does not let this node in, whom this node does not let in, and why.

What    Refusals keeps the reasons for people. Who greets us in a role that is not its key's, or in
        another version of the protocol, is told so by a LINK_HELLO that says nothing else: it
        would wait for an answer for ever. Who sends what nobody may, or what is another's to say,
        is cut off, and comes in no more.
Never   dials who has shown no key of a member.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any

from zray.net.peer_router import LinkInbox, Sender
from zray.protocol import frames, messages, peer_messages
from zray.protocol.frames import other_version
from zray.protocol.ids import NodeId, ProcessId
from zray.protocol.roles import Role, may_claim
from zray.protocol.version import release_name

from ..processes.loop import Loop
from ..processes.outcomes import error_outcome
from .authorization import refused_calls
from .gateway_calls import GatewayCalls
from .members import Members
from .validation import RoleError

_MISMATCH = "it runs {there}, and this is {here}: install the same release on both"
_TELL_S = 2.0
_TELLING_MAX = 16
"""Peers that are being told; beyond them they find out by their own patience."""
_SHUT_OUT_MAX = 1000


class Refusals:
    """What one node knows of refusals.

    Args:
        members: the other nodes, and the links to them.
        inbox: that of this node's links.
        loop: of this node.
        role: this node's among the others.
        lost: called with a member that is cut off, and why.
        say: Relays.say().
    """

    def __init__(
        self,
        members: Members,
        inbox: LinkInbox,
        loop: Loop,
        *,
        role: Role,
        lost: Callable[[NodeId, str], None],
        say: Callable[[ProcessId, Sequence[bytes], ProcessId], object],
    ) -> None:
        self._members = members
        self._inbox = inbox
        self._loop = loop
        self._role = role
        self._lost = lost
        self._say = say
        self.by_address: dict[str, str] = {}
        """Addresses that we dial, who is there has refused us last, and why."""
        self.silent: set[str] = set()
        """Addresses where the handshake was fine, and no greeting has come yet."""
        self.count = 0
        """Messages of clients and gateways that were not for their role."""
        self._shut_out: OrderedDict[tuple[bytes, bytes], str] = OrderedDict()
        """By name and key: nobody shuts another out by taking its name."""
        self._telling: dict[bytes, float] = {}
        self.gateways = GatewayCalls(self.refuse_calls)

    # -- who refuses us --------------------------------------------------------------------------

    def refused_us(self, link: bytes, reason: str) -> None:
        """A handshake has failed, or a greeting was answered by a refusal."""
        if link in self._telling:
            return
        if link in self._members.joining:
            self.by_address[self._members.joining[link]] = reason
        where = link.decode() if link.startswith(b"tcp:") else link.hex()
        print(f"the link to {where} was refused: {reason}", flush=True)

    def let_us_in(self, link: bytes) -> None:
        """Whom we dial knows our key."""
        address = self._members.joining[link]
        self.by_address.pop(address, None)
        self.silent.add(address)

    # -- whom we refuse --------------------------------------------------------------------------

    def check_role(self, sender: Sender, details: dict[str, Any]) -> Role:
        """Return the role that a LINK_HELLO claims.

        Raises RoleError, and tells the sender, where its key does not give it that one.
        """
        claimed = Role(details["role"])
        why = self._shut_out.get((sender.peer, sender.key), "")
        if not why and not may_claim(sender.role, claimed):
            why = f"its key is that of a {sender.role}, and it comes as a {claimed}"
        known = self._members.get(details["node"])
        if not why and known is not None and known.role is not claimed:
            why = f"its name is that of a {known.role}"
        if not why and claimed is not Role.NODE and self._role is not Role.NODE:
            why = "clients and gateways know nodes only"
        if why:
            self._tell(sender, details, why)
            raise RoleError(f"{sender.peer.hex()} is refused: {why}")
        return claimed

    def read_other_version(self, sender: Sender, header: bytes) -> bool:
        """Take a LINK_HELLO of another version of the protocol; False: it is none."""
        found = other_version(header)
        if found is None or found[1] != peer_messages.LINK_HELLO:
            return False
        version, _kind, details = found
        ours, theirs = release_name(), release_name(version)
        if "refused" in details:
            # The text of an older release does not name the releases.
            self.heard({**details, "refused": _MISMATCH.format(there=theirs, here=ours)})
        else:
            self._tell(sender, details, _MISMATCH.format(there=ours, here=theirs))
        return True

    def heard(self, details: dict[str, Any]) -> None:
        """A LINK_HELLO that is a refusal."""
        self.refused_us(str(details["answers"]).encode(), str(details["refused"])[:500])

    def _tell(self, sender: Sender, details: dict[str, Any], why: str) -> None:
        address = str(details["address"])
        link = b"refusal of " + address.encode()
        if link in self._telling or len(self._telling) >= _TELLING_MAX:
            return
        self._telling[link] = self._loop.now + _TELL_S
        self._members.links.connect(link, address, [sender.key] if sender.key else [])
        answer = {"refused": why, "answers": str(details["to"])}
        self._members.links.send(link, frames.pack(peer_messages.LINK_HELLO, answer))

    def sweep(self) -> None:
        """A few times a second."""
        now = self._loop.now
        for link in [each for each, until in self._telling.items() if now > until]:
            del self._telling[link]
            self._members.links.drop(link)

    # -- who lies --------------------------------------------------------------------------------

    def shut_out(self, sender: Sender, reason: str) -> None:
        """Cut off who has sent what is not for it to send: no program of this release does."""
        self.count += 1
        who = sender.peer, sender.key
        if who not in self._shut_out:
            print(f"{sender.peer.hex()} at {sender.address} is shut out: {reason}", flush=True)
        self._shut_out[who] = reason
        while len(self._shut_out) > _SHUT_OUT_MAX:
            self._shut_out.popitem(last=False)
        self._lost(sender.peer, f"it was shut out: {reason}")
        self._inbox.refuse(sender, "shut out")

    def is_shut_out(self, node: bytes) -> bool:
        """Return whether somebody of this name is not let in any more: then it is not dialled."""
        return any(name == node for name, _key in self._shut_out)

    def rows(self) -> list[dict[str, str]]:
        """Return who is not let in any more, and why, for people."""
        return [
            {"node": name.hex(), "key": key.decode(), "reason": reason}
            for (name, key), reason in self._shut_out.items()
        ]

    # -- calls of gateways -----------------------------------------------------------------------

    def refuse_calls(self, destination: bytes, source: bytes, payloads: list[bytes]) -> bool:
        """Answer calls of a gateway's process that are not data; False: they may go on.

        Raises RoleError for what is no call.
        """
        from zray.errors import SecurityError

        refused = refused_calls(payloads)
        if refused is None:
            return False
        self.count += 1
        error = SecurityError(
            f"the node has refused calls of a gateway: {refused.reason}. A gateway calls methods of"
            " actors with numbers, strings, bytes, lists, dicts and numpy arrays"
        )
        outcomes = [error_outcome(error)] * len(refused.numbers)
        replies = frames.pack(messages.REPLIES, refused.numbers, outcomes, True)
        self._say(source, [replies], destination)
        return True
