"""Runs the rounds of link_protocol.py on the links, with deposits at the rendezvous actor.

A deposit is an exchange between the two leaders of a pair. The actor thus reports a lost rank as it
does without links.
"""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

import numpy as np

from zray import api
from zray.protocol import knobs
from zray.protocol.cancelled import task_cancelled
from zray.util.collective.buffers import Array
from zray.util.collective.group import LEFT, GroupState
from zray.util.collective.link_mesh import Mesh
from zray.util.collective.link_protocol import Command, Message, Swap
from zray.util.collective.rendezvous import RankExit, Refused

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_INLINE_BYTES = knobs.tunes(64 << 10)
"""The largest deposit that is sent inside the call."""
_GRACE_S = 0.5
"""Extra time, so that a node can report its own late rank before the other nodes time out."""
_ROLL_CALL_S = 0.5
"""The time for which a leader that has timed out waits for the others that have."""
_DEPOSIT_GRACE_S = 60.0
"""The time by which a deposit outlasts the group's timeout."""


@dataclass
class _Round:
    call: str
    limit_s: float
    swaps: dict[int, Swap]
    deposits: dict[int, Any] = field(default_factory=dict[int, Any])
    """The pending reply to the deposit for each peer."""
    confirmations: dict[int, Any] = field(default_factory=dict[int, Any])
    """A leader that awaits one of these has the peer's message, and ignores that other reply."""
    left_behind: list[tuple[int, int]] = field(default_factory=list[tuple[int, int]])
    stored: dict[int, Any] = field(default_factory=dict[int, Any])
    """The stored copy of each large array, by its id(). Several peers may get one array."""


class Rounds:
    """One leader's rounds with all other leaders.

    Args:
        ranks: all leaders in order, including this one.
        get: gets a value, and raises CollectiveError if a rank or the actor is lost.
    """

    def __init__(
        self,
        runtime: CoreWorker,
        group: GroupState,
        mesh: Mesh,
        *,
        rendezvous: Any,
        key: bytes,
        ranks: Sequence[int],
        get: Callable[..., Any],
    ) -> None:
        self._connection = runtime.connection
        self._results = runtime.results
        self._worker = runtime.hooks.worker
        self._group = group
        self.mesh = mesh
        self._rendezvous = rendezvous
        self._key = key
        self._ranks = ranks
        self._get = get
        self._number = 0
        self._left_behind: list[tuple[int, int]] = []
        """The round and the peer of each deposit that the peer may still need."""

    def run(
        self, data: Sequence[Array], into: Sequence[Array | None], call: str, *, limit_s: float
    ) -> list[Array]:
        """Send bytes to each leader, and return the bytes of each. All lists are by leader.

        Raises:
            CollectiveError: a rank is lost or timed out.
            CallMismatchError: a rank made a different call.
        """
        self._connection.check_usable()  # A forked child must not write to its parent's links.
        self._number += 1
        now = time.monotonic()
        vote = int(self.mesh.vote())
        sent = [Message(vote, call, each) for each in data]
        swaps = {
            rank: Swap(message, target, now)
            for rank, message, target in zip(self._ranks, sent, into, strict=True)
            if rank != self._group.rank
        }
        round_ = _Round(call, limit_s, swaps)
        try:
            self._complete(round_)
        except BaseException:
            # A peer that comes later must learn that the group has ended.
            for peer in round_.deposits:
                self._withdraw(self._number, peer)
            raise
        self.on_all_arrived()
        self._left_behind = round_.left_behind
        received = [
            (swaps[rank].received if rank in swaps else None) or own
            for rank, own in zip(self._ranks, sent, strict=True)
        ]
        self.mesh.on_votes([each.vote for each in received])
        self._group.check_agreement(self._ranks, [each.call for each in received])
        return [each.data for each in received]

    def on_all_arrived(self) -> None:
        """Withdraw the deposits of earlier rounds, which all leaders have now finished."""
        while self._left_behind:
            self._withdraw(*self._left_behind.pop())

    def _complete(self, round_: _Round) -> None:
        # Without links, the cancellation of an actor's method ends its call to the rendezvous.
        running = None if self._worker is None else self._worker.execution()
        cancels = 0 if running is None else running.recursive_cancels

        def is_cancelled() -> bool:
            return running is not None and running.recursive_cancels != cancels

        def has_news() -> bool:
            refs = (round_.deposits | round_.confirmations).values()
            return is_cancelled() or any(ref.key in self._results for ref in refs)

        pending = round_.swaps
        while True:
            events = {peer: self._serve(round_, peer, swap) for peer, swap in pending.items()}
            pending = {peer: swap for peer, swap in pending.items() if not swap.is_done}
            if not pending:
                return
            now = time.monotonic()
            deadline = min(swap.active_at for swap in pending.values()) + round_.limit_s + _GRACE_S
            if now >= deadline:
                self._time_out(round_, pending)
            until = min(deadline, *(swap.advance_at for swap in pending.values()))
            watched = {peer: events[peer] for peer, swap in pending.items() if swap.is_linked}
            self.mesh.wait(watched, has_news, until)
            if running is not None and is_cancelled():
                text = f"call {running.name} was cancelled"
                error = task_cancelled(text, running.submitter, running.number)
                self._group.on_interrupted(round_.call, error)
                raise self._group.error() from error

    def _serve(self, round_: _Round, peer: int, swap: Swap) -> int:
        """Advance one swap, and return the poll events that its link waits for."""
        events = 0
        # A link that opens during a round belongs to the next epoch.
        if not swap.is_linked or (wire := self.mesh.wires.get(peer)) is None:
            swap.on_broken()
        else:
            try:
                events = wire.pump(swap)
            except OSError as error:
                if error.errno is None:
                    raise  # It comes from a signal handler.
                self.mesh.cut(peer)
                swap.on_broken()
        self._perform(round_, peer, swap.advance(time.monotonic()))
        if peer in round_.deposits:
            self._read_replies(round_, peer, swap)
        return events

    def _perform(self, round_: _Round, peer: int, commands: list[Command]) -> None:
        own_rank = self._group.rank
        pair = sorted((own_rank, peer))
        for command in commands:
            if command is Command.CUT:
                self.mesh.cut(peer)
            elif command is Command.DEPOSIT:
                payload = self._packed(round_, round_.swaps[peer].message)
                limit_s = 2 * round_.limit_s + _DEPOSIT_GRACE_S
                round_.deposits[peer] = self._post(self._number, own_rank, pair, payload, limit_s)
            elif command is Command.CONFIRM:
                # The actor starts one caller's calls in order, and names a peer that is gone.
                name = f"confirmation for {own_rank}"
                round_.confirmations[peer] = self._post(name, own_rank, pair)
            else:
                del round_.deposits[peer]
                self._withdraw(self._number, peer)

    def _packed(self, round_: _Round, message: Message) -> tuple[int, str, Any]:
        data = message.data
        if data.size <= _INLINE_BYTES:
            return message.vote, message.call, data.copy()
        if id(data) not in round_.stored:
            round_.stored[id(data)] = api.put(data)
        return message.vote, message.call, round_.stored[id(data)]

    def _read_replies(self, round_: _Round, peer: int, swap: Swap) -> None:
        awaited = round_.confirmations if peer in round_.confirmations else round_.deposits
        if awaited[peer].key not in self._results:
            return
        reply = self._get(awaited.pop(peer), round_.call, limit_s=round_.limit_s)
        # A rank that comes after the others have timed out may still find their messages.
        if isinstance(reply, RankExit) and (swap.received is None or _has_aborted(reply)):
            self._group.on_rank_lost(reply.rank, reply.reason)
            raise self._group.error()
        if awaited is round_.confirmations:
            del round_.deposits[peer]
            round_.left_behind.append((self._number, peer))
            swap.on_confirmed()
        elif isinstance(reply, Refused):
            self._time_out(round_, {peer: swap})
        elif swap.received is not None:
            self._perform(round_, peer, swap.on_fetched(swap.received))
        else:
            deposits = cast("list[tuple[int, str, Any]]", reply)
            vote, call, data = deposits[int(peer > self._group.rank)]
            if not isinstance(data, np.ndarray):
                data = self._get(data, round_.call, limit_s=round_.limit_s)
            self._perform(round_, peer, swap.on_fetched(Message(vote, call, data)))

    def _time_out(self, round_: _Round, pending: Mapping[int, Swap]) -> None:
        """Raise CollectiveError, naming the late ranks."""
        # A silent peer may be in the previous round, where it waits for a rank that has stopped.
        ref = self._post("roll call", self._group.rank, self._ranks, limit_s=_ROLL_CALL_S)
        reply = self._get(ref, round_.call, limit_s=round_.limit_s + _DEPOSIT_GRACE_S)
        if isinstance(reply, RankExit) and (reply.rank in pending or _has_aborted(reply)):
            self._group.on_rank_lost(reply.rank, reply.reason)
        absent = reply.missing if isinstance(reply, Refused) else ()
        late = [peer for peer in pending if peer in absent] or list(pending)
        self._group.on_timeout(late, round_.call, limit_s=round_.limit_s)
        raise self._group.error()

    def _withdraw(self, number: int, peer: int) -> None:
        """End a deposit's exchange, by arriving at it in the peer's place."""
        self._post(number, peer, sorted((self._group.rank, peer)))

    def _post(
        self,
        name: int | str,
        rank: int,
        ranks: Sequence[int],
        payload: Any = None,
        limit_s: float = 0.0,
    ) -> Any:
        return self._rendezvous.exchange.remote(
            self._key, ("links", *ranks, name), rank, ranks=ranks, payload=payload, limit_s=limit_s
        )


def _has_aborted(ended: RankExit) -> bool:
    return ended.reason not in ("", f"{ended.rank} {LEFT}")
