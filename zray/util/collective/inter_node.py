"""Between nodes: one rank of each exchanges what its node has.

What    Small arrays go through the actor in which the ranks have met. Of larger ones it brings
        references only. Of large ones each node takes a share of all arrays from the others'
        stores, reduces it, and takes the reduced shares of the others. So every byte crosses the
        network twice, as in a ring, however many nodes there are. Where that saves nothing, or less
        than the second round takes, each node takes the others' arrays and reduces all of them.
Never   speaks with the ranks of its own node.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from zray import api, errors
from zray.util.collective.buffers import Array
from zray.util.collective.group import Group
from zray.util.collective.rendezvous import Ended, Life, Refused, lives
from zray.util.collective.shm_algorithms import fold

_INLINE_BYTES = 64 << 10
"""An array up to here goes in the call."""
_ONE_ROUND_BYTES = 4 << 20
"""What a node may take from others in one round: two take some milliseconds more than one."""
_PIECE_BYTES = 32 << 20
"""The stores of all nodes have room for twice as much of each array under way."""
_LATE_S = 5.0
"""The meeting says who is late before its own answer is."""
_SAID_S = 1.0
"""A node that waits for a rank of its own says who that is before the others give up on it."""


class Bridge:
    """The way of one rank to those that stand for the other nodes.

    Args:
        group: the machine of this rank.
        meeting: the actor.
        life: what that has said of the group.
        ranks: those that stand for their nodes, in order; this one too.
    """

    def __init__(self, group: Group, meeting: Any, life: Life, ranks: Sequence[int]) -> None:
        self._group = group
        self._meeting = meeting
        self._life = life
        self._ranks = ranks
        self._turns: dict[tuple[int, ...], int] = {}

    def exchange(
        self, brings: Any, call: str, *, limit_s: float, ranks: Sequence[int] = ()
    ) -> list[Any]:
        """Return what each of the ranks has brought, in their order.

        Raises:
            CollectiveError: one is gone, or late.
            Disagreement: one calls something else.
        """
        among = tuple(ranks or self._ranks)
        turn = self._turns[among] = self._turns.get(among, 0) + 1
        own = self._group.rank
        asked = self._meeting.exchange.remote(
            self._life.key,
            (among, turn),
            own,
            ranks=among,
            brings=(call, brings),
            limit_s=limit_s + _SAID_S,
        )
        answer = self._get(asked, call, limit_s=limit_s + _LATE_S)
        if isinstance(answer, Ended):
            self._group.went(answer.rank, answer.words)
            raise self._group.error()
        if isinstance(answer, Refused):
            self._group.was_late(answer.missing, call, limit_s=limit_s)
            raise self._group.error()
        self._group.check_agreement(among, [each for each, _brought in answer])
        return [brought for _call, brought in answer]

    def allreduce(self, values: Array, ufunc: np.ufunc, call: str, *, limit_s: float) -> None:
        """Put the arrays of all nodes together, in each one's own."""
        step = _PIECE_BYTES // values.itemsize
        size, own = len(self._ranks), self._ranks.index(self._group.rank)
        for at in range(0, max(1, values.size), step):
            piece = values[at : at + step]
            if size == 2 or piece.nbytes * (size - 1) <= _ONE_ROUND_BYTES:
                parts = self.allgather(piece, call, limit_s=limit_s)
                total = np.empty_like(piece)  # Its own array is one of the parts.
                fold(ufunc, parts, out=total)
                piece[:] = total
                continue
            shares = np.array_split(piece, size)
            refs = [None if to == own else api.put(share) for to, share in enumerate(shares)]
            wanted = [each[own] for each in self.exchange(refs, call, limit_s=limit_s)]
            others = [ref for ref in wanted if ref is not None]
            taken: Any = iter(self._get(others, call, limit_s=limit_s))
            parts = [shares[own] if ref is None else next(taken) for ref in wanted]
            reduced = np.empty_like(shares[own])
            fold(ufunc, parts, out=reduced)
            everything = self.allgather(reduced, call, limit_s=limit_s)
            for share, whole in zip(shares, everything, strict=True):
                share[:] = whole

    def allgather(
        self, values: Array, call: str, *, limit_s: float, ranks: Sequence[int] = ()
    ) -> list[Array]:
        """Return the arrays of all nodes; those of others are not to be written to."""
        brings = values if values.nbytes <= _INLINE_BYTES else api.put(values)
        found = self.exchange(brings, call, limit_s=limit_s, ranks=ranks)
        found[(ranks or self._ranks).index(self._group.rank)] = values
        large = [place for place, each in enumerate(found) if not isinstance(each, np.ndarray)]
        if large:  # All at a time.
            arrays = self._get([found[place] for place in large], call, limit_s=limit_s)
            for place, array in zip(large, arrays, strict=True):
                found[place] = array
        return found

    def _get(self, asked: Any, call: str, *, limit_s: float) -> Any:
        """Return what others have; raises CollectiveError where they or the meeting are gone."""
        try:
            return api.get(asked, timeout=limit_s)
        except errors.ClusterError as error:
            dead = [person.rank for person in self._life.people if not lives(person)]
            if dead:
                self._group.went(dead[0], "")
            else:
                self._group.was_interrupted(call, error)
            raise self._group.error() from error
