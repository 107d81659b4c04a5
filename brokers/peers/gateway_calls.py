"""Reassembles and inspects the messages of a gateway's processes before relaying them.

Nodes normally relay envelopes unopened. A gateway's envelopes are held until the message is
complete and authorization.py has approved it, and are then relayed unchanged. No fragment is
relayed earlier: combined with fragments of another message, it could form a message that was never
inspected. See docs/internals/threat-model.md.
"""

from collections.abc import Callable, Sequence

from zray.errors import RemoteProtocolError
from zray.protocol import knobs
from zray.protocol.ids import NODE_PREFIX_BYTES, NodeId, ProcessId
from zray.protocol.relay import Reassembly, check_envelope, destination_of, source_of

from .validation import RoleError

INCOMPLETE_BYTES_MAX = knobs.raises(64 << 20)
"""The size of one gateway's incomplete messages, beyond which a node disconnects it."""

Refuse = Callable[[ProcessId, ProcessId, list[bytes]], bool]


class _Gateway:
    """The incomplete messages of one gateway."""

    def __init__(self) -> None:
        self.reassembly = Reassembly()
        self.held: dict[ProcessId, list[bytes]] = {}
        """The envelopes of each source's incomplete message."""

    @property
    def nbytes(self) -> int:
        return sum(len(each) for held in self.held.values() for each in held)


class GatewayCalls:
    """The filter for messages from gateways.

    Args:
        refuse: called with the destination, the source and the frames of a message. If the message
            is not allowed, it replies with an error and returns True.
    """

    def __init__(self, refuse: Refuse) -> None:
        self._refuse = refuse
        self._gateways: dict[NodeId, _Gateway] = {}

    def admit(self, peer: NodeId, sealed: Sequence[bytes | memoryview]) -> list[bytes]:
        """Return the envelopes of a gateway that may be relayed now, in order.

        Raises:
            RoleError: the gateway sent something that no gateway of this release sends.
            RemoteProtocolError: the envelopes are malformed.
        """
        gateway = self._gateways.setdefault(peer, _Gateway())
        passed: list[bytes] = []
        for each in sealed:
            check_envelope(each, peer[:NODE_PREFIX_BYTES])
            passed += self._add_envelope(gateway, bytes(each))
        if not gateway.held:
            del self._gateways[peer]
        return passed

    def _add_envelope(self, gateway: _Gateway, envelope: bytes) -> list[bytes]:
        source = source_of(envelope)
        before = gateway.held.pop(source, [])
        try:
            message = gateway.reassembly.add(envelope)
        except RemoteProtocolError as error:
            raise RoleError(f"a gateway's message in pieces that do not fit: {error}") from None
        finally:
            gateway.reassembly.commit()
        if not gateway.reassembly.is_continuation(envelope):
            before = []  # A new message starts, so the source's incomplete one is discarded.
        held = [*before, envelope]
        if any(destination_of(each) != destination_of(envelope) for each in before):
            raise RoleError("pieces of one message of a gateway for several processes")
        if message is None:
            gateway.held[source] = held
            if gateway.nbytes > INCOMPLETE_BYTES_MAX:
                knobs.reached("INCOMPLETE_BYTES_MAX")
                raise RoleError("a gateway has too many bytes of incomplete messages")
            return []
        _source, header, payloads = message
        refused = self._refuse(destination_of(envelope), source, [header, *payloads])
        return [] if refused else held

    def forget(self, peer: NodeId) -> None:
        """Discard the incomplete messages of a lost gateway."""
        self._gateways.pop(peer, None)
