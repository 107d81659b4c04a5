"""Passes each message of another node to the handler that a component has registered for it.

The message is validated and authorized first (validation.py). A peer that is not a member may send
only the messages of Members.on_any_peer().
"""

from collections.abc import Callable
from dataclasses import dataclass

from zray import errors
from zray.net.peer_router import LinkMessage, Payload, Sender
from zray.protocol.codec import name_of
from zray.protocol.ids import NodeId
from zray.protocol.peer_messages import (
    FromWorker,
    GcsRaft,
    Query,
    Refused,
    Relay,
    Request,
    ToWorker,
)
from zray.protocol.roles import Role, may_claim

from .deferred_messages import DeferredMessages
from .members import LocalNode
from .rejections import Rejections
from .relay import RELAY, Relays
from .validation import DECODER, BreachError, ForeignError, RoleError, check_ids, check_role, decode

_RELAYED = frozenset((Relay, GcsRaft, ToWorker, FromWorker))
"""The messages that need no full iteration, unless their handler marks the loop as dirty."""
_NO_QUERIES = "a gateway may not query a remote driver"


@dataclass(eq=False)
class Dispatcher:
    """Validates the messages of other nodes, and passes each to its handler."""

    _local: LocalNode
    _relays: Relays
    _rejections: Rejections
    _deferred: DeferredMessages
    on_overflow: Callable[[NodeId, str], None]
    """Gets a member with too many deferred messages and a reason, and drops it."""

    def __post_init__(self) -> None:
        self._members = self._local.members

    def handle(self, sender: Sender, header: bytes, payloads: list[Payload]) -> None:
        """Validate and dispatch one message. An invalid message is counted and is never fatal.

        A protocol breach ends the sender's link, because skipping one message would invalidate
        those after it.
        """
        try:
            if self._deferred.waiting and self._defer_in_order((sender, header, payloads)):
                return
            # The fast path: most messages are a RELAY, which its header bytes identify.
            if header == RELAY and payloads:
                member = self._members.get(sender.peer)
                if member is not None and member.role is sender.role is Role.NODE:
                    self._relays.deliver(sender.peer, payloads)
                    return
            self._dispatch(sender, header, payloads)
        except (RoleError, BreachError) as error:
            if isinstance(error, ForeignError) and self._defer_if_early((sender, header, payloads)):
                return
            self._members.refused += 1
            self._local.loop.is_dirty = True
            self._rejections.ban(sender, str(error))
        except Exception as error:  # A broken peer must not take this node down.
            self._members.refuse(sender.peer, error)

    def _dispatch(self, sender: Sender, header: bytes, payloads: list[Payload]) -> None:
        try:
            message = decode(header, len(payloads))
        except BreachError:
            if self._rejections.read_other_version(sender, header):
                return
            raise
        members, peer, kind = self._members, sender.peer, type(message)
        represented_by = self._local.membership.nodes_represented_by
        check_ids(message, represented_by(peer), represented_by(self._local.node_id))
        if kind not in _RELAYED:
            self._local.loop.is_dirty = True
        if kind in members.open_handlers:
            check_role(message, sender.role, peer)
            members.open_handlers[kind](sender, message, *payloads)
        elif (member := members.get(peer)) is not None:
            if member.role is not Role.NODE or sender.role is not Role.NODE:
                if not may_claim(sender.role, member.role):
                    raise RoleError(f"the key of a {sender.role} speaks for a {member.role}")
                check_role(message, member.role, peer)
                is_gateway_at_driver = (
                    member.role is Role.GATEWAY and self._local.role is not Role.NODE
                )
                if is_gateway_at_driver and isinstance(message, Query):
                    members.send(peer, Refused(request=message.request, error=_NO_QUERIES))
                    return
            if kind not in members.handlers:
                text = f"this node has no component for {name_of(kind)}"
                if isinstance(message, Request):
                    members.send(peer, Refused(request=message.request, error=text))
                raise errors.RemoteProtocolError(text)
            members.handlers[kind](peer, message, *payloads)
        elif not self._members.has_left(peer):
            raise errors.RemoteProtocolError("a message of a node that is not a member")

    def _defer_if_early(self, message: LinkMessage) -> bool:
        """Defer a message that may come from a successor. Return whether the caller must skip it.

        A message from a lost node is dropped instead, like everything that it sends until it
        notices the loss.
        """
        sender, header, _payloads = message
        member = self._members.get(sender.peer)
        if member is None:
            is_void = (
                sender.role is Role.NODE
                and DECODER.type_of(header) not in self._members.open_handlers
            )
            self._members.refused += is_void and not self._members.has_left(sender.peer)
            return is_void
        return member.role is Role.NODE and self._deferred.defer(message)

    def _defer_in_order(self, message: LinkMessage) -> bool:
        """Defer a message if earlier ones of its sender are deferred. Return whether it was.

        GCS messages are never deferred: they may come from the same node, and the deferred
        messages wait for them.
        """
        sender, header, _payloads = message
        deferred, peer = self._deferred, sender.peer
        if peer not in deferred.waiting or DECODER.type_of(header) in self._members.open_handlers:
            return False
        is_deferred = deferred.append_if_deferring(message)
        if is_deferred and deferred.overflows(peer):
            self.on_overflow(peer, "it has sent too much in the name of a dead node")
        return is_deferred
