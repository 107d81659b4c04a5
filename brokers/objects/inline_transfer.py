"""Sends medium-sized values over the peer link, which saves the round trip of a pull.

Locating an object takes a round trip to its owner node, and pulling it takes another, each through
several threads on both nodes. For up to about 1 MiB, that latency exceeds the transfer time. An
owner node that has the value therefore attaches it to LOCATE_REPLY. Likewise, an owner node asks
the node with the primary copy for the value (VALUE) before it pulls.

If a node knows that another will read a value, it sends the value unasked (PUSH), ahead of the task
or the reply that names the object. The receiver then fetches the object from its cache.

This is only an optimization. If the link is congested, the value is not in memory, or the receiver
has no free extent, the object is pulled as usual. Values thus delay control messages by a few
milliseconds at most.
"""

from collections.abc import Sequence
from typing import NamedTuple

from zray.net.peer_router import Payload
from zray.protocol import knobs, peer_messages
from zray.protocol.arguments import copied_inputs
from zray.protocol.attempts import AttemptId
from zray.protocol.ids import NodeId, ObjectId
from zray.protocol.limits import EAGER_BYTES_MAX, INLINE_BYTES_MAX
from zray.protocol.outcome import ON_DISK

from ..peers.members import TASKS, Members
from .directory import ObjectDirectory
from .store import Store
from .types import Pull

INLINE_TRANSFER_BYTES_MAX = knobs.tunes((1 << 20) + 4096)
"""The largest value that is sent inline: 1 MiB of data plus its serialization overhead."""
_PUSHED_BYTES_MAX = knobs.rebuilds(32 << 20, tiny=1)
"""The size of the cache of pushed values. A value that does not fit is pulled when it is needed."""
_PUSHED_S = 5.0
"""The time for which the cache keeps an unused value."""


class _Pushed(NamedTuple):
    source: NodeId
    attempt: AttemptId
    value: bytes
    expires_at: float


class InlineTransfer:
    """The inline transfers of one node."""

    def __init__(
        self, node: NodeId, members: Members, *, directory: ObjectDirectory, store: Store
    ) -> None:
        self._node = node
        self._members = members
        self._directory = directory
        self._store = store
        self._received: tuple[ObjectId, Payload] | None = None
        """The value that arrived with the message that is being handled."""
        self._requested: dict[ObjectId, tuple[NodeId, Pull]] = {}
        """The pulls for which this node has sent a VALUE request, with the node that it asked."""
        self.pushed: dict[ObjectId, _Pushed] = {}
        self.counts = {"received_bytes": 0, "sent_bytes": 0}

    # -- sending with LOCATE_REPLY ---------------------------------------------------------------

    def value_for_reply(
        self, node: NodeId, rows: list[peer_messages.Location]
    ) -> tuple[Payload, ...]:
        """Return the value to attach to a LOCATE_REPLY, if any, and move its row to the front."""
        member = self._members.get(node)
        if member is None or self._members.is_congested(member.link):
            return ()
        for index, row in enumerate(rows):
            entry = self._directory.entries.get(row.object)
            if (
                row.outcome is None
                and row.nbytes <= INLINE_TRANSFER_BYTES_MAX
                and row.sources[:1] == [self._node]
                and entry is not None
                and 0 <= entry.offset < ON_DISK  # Reading from disk would block the event loop.
                and node in entry.locations  # Otherwise it asked only for the location.
            ):
                rows[0], rows[index] = rows[index], rows[0]
                return self._copy_value(entry.offset, row.nbytes)
        return ()

    def _copy_value(self, offset: int, nbytes: int) -> tuple[Payload, ...]:
        """Copy a value, because its extent may be reused before the link has sent it."""
        self.counts["sent_bytes"] += nbytes
        return (self._store.segment.read_copy(offset, nbytes),)

    # -- VALUE requests to the node with the primary copy ----------------------------------------

    def request(self, pull: Pull, sources: Sequence[NodeId]) -> bool:
        """Request the value of an owned object inline. Return False if it must be pulled.

        Args:
            sources: those of the pull's sources that are allowed to send values.
        """
        if pull.object in self._requested:
            return True
        if (
            pull.nbytes > INLINE_TRANSFER_BYTES_MAX
            or not sources
            or self._directory.is_foreign(pull.object)
        ):
            return False
        self._requested[pull.object] = sources[0], pull
        self._members.send(sources[0], peer_messages.Value(pull.object))
        return True

    def take_request(self, node: NodeId, object_id: ObjectId) -> Pull | None:
        """Return the pull that this node's reply is for, or None if it is not pending."""
        source, pull = self._requested.get(object_id, (b"", None))
        if source != node:
            return None
        del self._requested[object_id]
        return pull

    def cancel(self, object_id: ObjectId) -> bool:
        """Cancel a request. Return False if none was pending."""
        return self._requested.pop(object_id, None) is not None

    def node_lost(self, node: NodeId) -> list[Pull]:
        """Return the pulls that waited for a lost node, and must now use other sources."""
        self.pushed = {key: each for key, each in self.pushed.items() if each.source != node}
        lost = [pull for source, pull in self._requested.values() if source == node]
        for pull in lost:
            del self._requested[pull.object]
        return lost

    def value_for_owner(self, node: NodeId, object_id: ObjectId) -> tuple[Payload, ...]:
        """Return the value that an owner node has requested, or nothing if it must pull."""
        return self._value_for(node, object_id, INLINE_TRANSFER_BYTES_MAX)

    def _value_for(self, node: NodeId, object_id: ObjectId, bytes_max: int) -> tuple[Payload, ...]:
        member, entry = self._members.get(node), self._directory.entries.get(object_id)
        if member is None or entry is None or self._members.is_congested(member.link):
            return ()
        if not 0 <= entry.offset < ON_DISK or entry.nbytes > bytes_max or entry.is_contested:
            return ()
        return self._copy_value(entry.offset, entry.nbytes)

    # -- PUSH ------------------------------------------------------------------------------------

    def push(self, node: NodeId, object_id: ObjectId, sender: bytes) -> None:
        """Send a value to a node that is about to read it, if that is cheap.

        Args:
            sender: that of the task or the reply, so that the value stays ahead of it on the link.
        """
        if payloads := self._value_for(node, object_id, EAGER_BYTES_MAX):
            attempt = self._directory.entries[object_id].attempt
            self._members.send(
                node, peer_messages.Push(object_id, attempt), payloads, sender=sender
            )

    def push_arguments(self, node: NodeId, calls: Sequence[bytes]) -> None:
        """Push the large values that these tasks take by value. No other task shares those."""
        for call in calls:
            try:
                object_ids = [
                    each for each in copied_inputs(call) if each in self._directory.entries
                ]
            except Exception:  # The worker reports malformed arguments when it runs the task.
                object_ids = []
            for object_id in object_ids:
                if not self._directory.is_foreign(object_id):
                    self.push(node, object_id, TASKS)

    def on_push(self, source: NodeId, push: peer_messages.Push, value: Payload, now: float) -> None:
        """Cache a pushed value, unless the cache is full."""
        cached_bytes = sum(len(each.value) for each in self.pushed.values())
        if INLINE_BYTES_MAX < len(value) <= _PUSHED_BYTES_MAX - cached_bytes:
            self.pushed[push.object] = _Pushed(source, push.attempt, bytes(value), now + _PUSHED_S)
        elif len(value) > INLINE_BYTES_MAX:
            knobs.reached("_PUSHED_BYTES_MAX")

    def expire_pushed(self, now: float) -> None:
        self.pushed = {key: each for key, each in self.pushed.items() if now < each.expires_at}

    def locate_pushed(self, object_id: ObjectId) -> bool:
        """Answer this node's own LOCATE_REMOTE; return False if it must ask the owner node."""
        pushed = self.pushed.get(object_id)
        if pushed is None or pushed.attempt:
            return False
        self._directory.on_locate_reply(object_id, None, len(pushed.value), [pushed.source])
        return True

    # -- receiving -------------------------------------------------------------------------------

    def set_received(self, object_id: ObjectId, value: Payload) -> None:
        """Make a received value available to take(), until clear_received() is called."""
        self._received = object_id, value

    def clear_received(self) -> None:
        self._received = None

    def take(self, pull: Pull) -> bool:
        """Complete a pull with the received value. Return False if it must use the bulk port."""
        pushed = self.pushed.pop(pull.object, None)
        entry = self._directory.entries.get(pull.object)
        if self._received is not None and self._received[0] == pull.object:
            value = self._received[1]
        elif pushed and entry and pushed.attempt == entry.attempt and pushed.source in pull.sources:
            value = pushed.value
        else:
            return False
        if entry is None or entry.pulling is None:
            return True  # This command only raised the priority of a pull that has completed.
        extent = self._store.lease_now(self._node, pull.nbytes)
        if extent is None or not self._store.fill(self._node, extent, pull.nbytes, value):
            return False
        self.counts["received_bytes"] += pull.nbytes
        self._directory.pulled(pull.object, extent.offset, pull.nbytes)
        return True
