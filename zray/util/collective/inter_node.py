"""Exchanges data between the leaders of a group's nodes.

Small arrays pass through the rendezvous actor. Larger ones go through the object store, and the
actor relays only their references.

A large allreduce is a reduce-scatter followed by an allgather, so each byte crosses the network
twice, as in a ring, for any number of nodes. With two nodes or little data, each node instead
fetches and reduces all arrays, which saves a round.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from zray import api, errors
from zray.protocol import knobs
from zray.util.collective.buffers import Array
from zray.util.collective.group import GroupState
from zray.util.collective.rendezvous import Membership, RankExit, Refused, is_alive
from zray.util.collective.shm_algorithms import fold

_INLINE_BYTES = knobs.tunes(64 << 10)
"""The largest array that is sent inside the call."""
_ONE_ROUND_BYTES = knobs.tunes(4 << 20)
"""The most that a node fetches for a one-round allreduce. A second round costs milliseconds."""
_PIECE_BYTES = knobs.tunes(32 << 20)
"""Arrays are reduced in pieces of this size. Each store needs space for two of them."""
_REPLY_GRACE_S = 5.0
"""Extra time, so that the rendezvous reports the missing ranks before the caller times out."""
_LOCAL_REPORT_GRACE_S = 1.0
"""Extra time, so that a node can report its own late rank before the other nodes time out."""


class Bridge:
    """A leader's connection to the leaders of the other nodes.

    Args:
        ranks: all leaders in order, including this one.
    """

    def __init__(
        self, group: GroupState, rendezvous: Any, membership: Membership, ranks: Sequence[int]
    ) -> None:
        self._group = group
        self._rendezvous = rendezvous
        self._membership = membership
        self._ranks = ranks
        self._sequences: dict[tuple[int, ...], int] = {}

    def exchange(
        self, payload: Any, call: str, *, limit_s: float, ranks: Sequence[int] = ()
    ) -> list[Any]:
        """Contribute a payload, and return the payloads of all ranks in their order.

        Raises:
            CollectiveError: a rank is lost or timed out.
            CallMismatchError: a rank made a different call.
        """
        participants = tuple(ranks or self._ranks)
        sequence = self._sequences[participants] = self._sequences.get(participants, 0) + 1
        own_rank = self._group.rank
        ref = self._rendezvous.exchange.remote(
            self._membership.key,
            (participants, sequence),
            own_rank,
            ranks=participants,
            payload=(call, payload),
            limit_s=limit_s + _LOCAL_REPORT_GRACE_S,
        )
        reply = self._get(ref, call, limit_s=limit_s + _REPLY_GRACE_S)
        if isinstance(reply, RankExit):
            self._group.on_rank_lost(reply.rank, reply.reason)
            raise self._group.error()
        if isinstance(reply, Refused):
            self._group.on_timeout(reply.missing, call, limit_s=limit_s)
            raise self._group.error()
        self._group.check_agreement(participants, [peer_call for peer_call, _item in reply])
        return [item for _call, item in reply]

    def allreduce(
        self, values: Array, ufunc: np.ufunc, call: str, *, out: Array, limit_s: float
    ) -> None:
        """Reduce the arrays of all leaders into `out`, which may be `values`."""
        step = _PIECE_BYTES // values.itemsize
        size, own_index = len(self._ranks), self._ranks.index(self._group.rank)
        for start in range(0, max(1, values.size), step):
            piece, target = values[start : start + step], out[start : start + step]
            if size == 2 or piece.nbytes * (size - 1) <= _ONE_ROUND_BYTES:
                parts = self.allgather(piece, call, limit_s=limit_s)
                if out is values and own_index > 1:  # fold() would overwrite it too early.
                    parts[own_index] = piece.copy()
                fold(ufunc, parts, out=target)
                continue
            shares = np.array_split(piece, size)
            refs = [
                None if index == own_index else api.put(share) for index, share in enumerate(shares)
            ]
            incoming = [
                peer_refs[own_index] for peer_refs in self.exchange(refs, call, limit_s=limit_s)
            ]
            others = [ref for ref in incoming if ref is not None]
            fetched: Any = iter(self._get(others, call, limit_s=limit_s))
            parts = [shares[own_index] if ref is None else next(fetched) for ref in incoming]
            reduced = np.empty_like(shares[own_index])
            fold(ufunc, parts, out=reduced)
            everything = self.allgather(reduced, call, limit_s=limit_s)
            for share, result in zip(np.array_split(target, size), everything, strict=True):
                share[:] = result

    def allgather(
        self, values: Array, call: str, *, limit_s: float, ranks: Sequence[int] = ()
    ) -> list[Array]:
        """Return the arrays of all leaders. The caller must not write to those of other nodes."""
        payload = values if values.nbytes <= _INLINE_BYTES else api.put(values)
        gathered = self.exchange(payload, call, limit_s=limit_s, ranks=ranks)
        gathered[(ranks or self._ranks).index(self._group.rank)] = values
        large = [index for index, item in enumerate(gathered) if not isinstance(item, np.ndarray)]
        if large:  # Fetch them concurrently.
            arrays = self._get([gathered[index] for index in large], call, limit_s=limit_s)
            for index, array in zip(large, arrays, strict=True):
                gathered[index] = array
        return gathered

    def _get(self, refs: Any, call: str, *, limit_s: float) -> Any:
        """Get values, and raise CollectiveError if a rank or the rendezvous is lost."""
        try:
            return api.get(refs, timeout=limit_s)
        except errors.ClusterError as error:
            dead = [info.rank for info in self._membership.members if not is_alive(info)]
            if dead:
                self._group.on_rank_lost(dead[0], "")
            else:
                self._group.on_interrupted(call, error)
            raise self._group.error() from error
