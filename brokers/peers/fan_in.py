"""Decides how long the replies to a fan-out of calls may wait for each other.

A remote process that calls several local actors at once usually waits for all of them. If their
replies share a packet, that process and its node wake only once. The last reply never waits, and
takes the others along. If one actor is slow, the others lose a small share of their calls' time.
"""

from collections.abc import Iterable

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.ids import ProcessId

_DELAY_SHARE = 1 / 8
_DELAY_S_MIN = 0.001
"""The resolution of the poll's timeout. A reply that may not wait this long leaves at once."""
_DELAY_S_MAX = knobs.tunes(0.005)
"""The longest time that a reply waits for the others of its fan-out."""
_FAN_OUT_S = 0.002
"""Calls that arrive within this time belong to one fan-out."""


class _FanOut(Struct):
    caller: ProcessId
    began_at: float
    pending: int = 0


class FanIn:
    """The local processes that owe a reply to a fan-out."""

    def __init__(self) -> None:
        self.awaited: dict[ProcessId, _FanOut] = {}
        """The latest fan-out to each process."""
        self._last = _FanOut(b"", 0.0)

    def on_calls(self, caller: ProcessId, callees: Iterable[ProcessId], now: float) -> None:
        """Record calls that have arrived together."""
        if self._last.caller != caller or now - self._last.began_at > _FAN_OUT_S:
            self._last = _FanOut(caller, now)
        for callee in callees:
            self.forget(callee)
            self.awaited[callee] = self._last
            self._last.pending += 1

    def on_reply(self, callee: ProcessId, caller: ProcessId, now: float) -> float:
        """Return the time by which a reply must leave, or 0 for at once."""
        fan_out = self.awaited.get(callee)
        if fan_out is None or fan_out.caller != caller:
            return 0.0
        self.forget(callee)
        delay_s = min((now - fan_out.began_at) * _DELAY_SHARE, _DELAY_S_MAX)
        return now + delay_s if fan_out.pending and delay_s >= _DELAY_S_MIN else 0.0

    def forget(self, callee: ProcessId) -> None:
        """Stop waiting for the reply of a process."""
        if (fan_out := self.awaited.pop(callee, None)) is not None:
            fan_out.pending -= 1
