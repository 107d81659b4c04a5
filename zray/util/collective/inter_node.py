"""Exchanges data between the leaders of a group's nodes.

The leaders use direct links while all of them have theirs (link_protocol.py). Otherwise small
arrays pass through the rendezvous actor. Larger ones then go through the object store, and the
actor relays only their references.

A large allreduce is a reduce-scatter followed by an allgather, so each byte crosses the network
twice, as in a ring, for any number of nodes. With two nodes or little data, each node instead
fetches and reduces all arrays, which saves a round. Every path reduces in the order of the leaders,
so all give the same bits.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from zray import api, errors
from zray.client import global_state
from zray.protocol import knobs
from zray.util.collective.buffers import BYTES, Array
from zray.util.collective.group import GroupState
from zray.util.collective.link_mesh import Mesh
from zray.util.collective.link_protocol import Phase
from zray.util.collective.link_rounds import Rounds
from zray.util.collective.rendezvous import Membership, RankExit, Refused, is_alive
from zray.util.collective.shm_algorithms import fold

_INLINE_BYTES = knobs.tunes(64 << 10)
"""The largest array that is sent inside the call."""
_ONE_ROUND_BYTES = knobs.tunes(4 << 20)
"""The most that a node fetches for a one-round allreduce. A second round costs milliseconds."""
_PIECE_BYTES = knobs.tunes(32 << 20)
"""Arrays are reduced in pieces of this size. Each store needs space for two of them."""
_LINKED_ONE_ROUND_BYTES = knobs.tunes(256 << 10)
"""The most that a leader receives on its links for a one-round allreduce."""
_LINKED_PIECE_BYTES = knobs.tunes(8 << 20)
"""On links, arrays are reduced in pieces of this size."""
_PLAIN_BYTES = knobs.tunes(16 << 20)
"""From this size, unencrypted objects carry an array at least as fast as a link with TLS."""
_KEPT_RESULT_BYTES = knobs.tunes(64 << 20)
"""The largest result whose memory a leader reuses. New pages cost a tenth of an allreduce."""
_NO_BYTES = np.empty(0, BYTES)
_REPLY_GRACE_S = 5.0
"""Extra time, so that the rendezvous reports the missing ranks before the caller times out."""
_LOCAL_REPORT_GRACE_S = 1.0
"""Extra time, so that a node can report its own late rank before the other nodes time out."""


class Bridge:
    """A leader's connection to the leaders of the other nodes.

    Args:
        ranks: all leaders in order, including this one.
        peers: the process of each other leader by rank, or nothing if the group gets no links.
        has_plain_objects: the nodes of all leaders send objects in the clear.
    """

    def __init__(
        self,
        group: GroupState,
        rendezvous: Any,
        membership: Membership,
        ranks: Sequence[int],
        peers: Mapping[int, bytes],
        *,
        has_plain_objects: bool,
    ) -> None:
        self._has_plain_objects = has_plain_objects
        self._group = group
        self._rendezvous = rendezvous
        self._membership = membership
        self._ranks = list(ranks)
        self._get = partial(_get, group, membership)
        self._sequences: dict[tuple[int, ...], int] = {}
        self._rounds: Rounds | None = None
        self._scratch = _NO_BYTES
        self._result = _NO_BYTES
        if peers:
            runtime = global_state.runtime()
            self._rounds = Rounds(
                runtime,
                group,
                Mesh(runtime, membership.key, group.rank, peers),
                rendezvous=rendezvous,
                key=membership.key,
                ranks=ranks,
                get=self._get,
            )

    @property
    def _own_index(self) -> int:
        return self._ranks.index(self._group.rank)

    def close(self) -> None:
        self._scratch = self._result = _NO_BYTES
        if self._rounds is not None:
            self._rounds.mesh.close()

    def result_like(self, values: Array) -> Array:
        """Return an array for the result of a reduction. It is valid until the next call."""
        if values.nbytes > _KEPT_RESULT_BYTES:
            return np.empty_like(values)
        if self._result.size < values.nbytes:
            self._result = np.empty(values.nbytes, BYTES)
        return self._result[: values.nbytes].view(values.dtype)

    def _linked_rounds(self, ranks: Sequence[int] = ()) -> Rounds | None:
        """Return the rounds on the links, if the next exchange among these ranks takes those."""
        rounds = self._rounds
        if rounds is None or rounds.mesh.agreement.phase is not Phase.LINKED:
            return None
        return rounds if not ranks or list(ranks) == self._ranks else None

    def _chooses_objects(
        self, nbytes: int, call: str, limit_s: float, ranks: Sequence[int] = ()
    ) -> bool:
        """Return whether an operation on arrays of this size avoids the links."""
        if not self._has_plain_objects or nbytes < _PLAIN_BYTES:
            return False
        if self._linked_rounds(ranks) is not None:
            self.barrier(call, limit_s=limit_s)  # A leader with another size waits on the links.
        return True

    def barrier(self, call: str, *, limit_s: float) -> None:
        """Wait for all leaders. This and the other operations raise the errors of _exchange()."""
        if self._linked_rounds() is None:
            self._exchange(None, call, limit_s=limit_s)
        else:
            self.allgather(_NO_BYTES, call, nbytes=0, limit_s=limit_s)

    def _exchange(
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
        rounds = self._rounds if list(participants) == self._ranks else None
        vote = () if rounds is None else (int(rounds.mesh.vote()),)
        ref = self._rendezvous.exchange.remote(
            self._membership.key,
            (participants, sequence),
            own_rank,
            ranks=participants,
            payload=(call, payload, *vote),
            limit_s=limit_s + _LOCAL_REPORT_GRACE_S,
        )
        reply = self._get(ref, call, limit_s=limit_s + _REPLY_GRACE_S)
        if isinstance(reply, RankExit):
            self._group.on_rank_lost(reply.rank, reply.reason)
            raise self._group.error()
        if isinstance(reply, Refused):
            self._group.on_timeout(reply.missing, call, limit_s=limit_s)
            raise self._group.error()
        calls, items, *votes = zip(*reply, strict=True)
        if rounds is not None:
            rounds.on_all_arrived()
            rounds.mesh.on_votes(votes[0])
        self._group.check_agreement(participants, calls)
        return list(items)

    def allreduce(
        self, values: Array, ufunc: np.ufunc, call: str, *, out: Array, limit_s: float
    ) -> None:
        """Reduce the arrays of all leaders into `out`, which may be `values`."""
        start = 0
        uses_objects = self._chooses_objects(values.nbytes, call, limit_s)
        while True:
            rounds = None if uses_objects else self._linked_rounds()
            end = start + (_PIECE_BYTES if rounds is None else _LINKED_PIECE_BYTES) // out.itemsize
            piece = values[start:end]
            target = piece if out is values else out[start:end]
            if rounds is None:
                self._reduce_through_actor(piece, ufunc, call, out=target, limit_s=limit_s)
            else:
                self._reduce_on_links(rounds, piece, ufunc, call, out=target, limit_s=limit_s)
            if end >= values.size:
                return
            start = end

    def _reduce_through_actor(
        self, piece: Array, ufunc: np.ufunc, call: str, *, out: Array, limit_s: float
    ) -> None:
        size = len(self._ranks)
        own_index = self._own_index
        if size == 2 or piece.nbytes * (size - 1) <= _ONE_ROUND_BYTES:
            self._fold(ufunc, self._gather_through_actor(piece, call, limit_s), out=out)
            return
        shares = np.array_split(piece, size)
        refs = [
            None if index == own_index else api.put(share) for index, share in enumerate(shares)
        ]
        incoming = [
            peer_refs[own_index] for peer_refs in self._exchange(refs, call, limit_s=limit_s)
        ]
        others = [ref for ref in incoming if ref is not None]
        fetched: Any = iter(self._get(others, call, limit_s=limit_s))
        parts = [shares[own_index] if ref is None else next(fetched) for ref in incoming]
        reduced = np.empty_like(shares[own_index])
        fold(ufunc, parts, out=reduced)
        everything = self._gather_through_actor(reduced, call, limit_s)
        for share, result in zip(np.array_split(out, size), everything, strict=True):
            share[:] = result

    def _reduce_on_links(
        self,
        rounds: Rounds,
        piece: Array,
        ufunc: np.ufunc,
        call: str,
        *,
        out: Array,
        limit_s: float,
    ) -> None:
        size = len(self._ranks)
        is_one_round = size == 2 or piece.nbytes * (size - 1) <= _LINKED_ONE_ROUND_BYTES
        shares = [piece.view(BYTES)] * size if is_one_round else _split(piece, size)
        share_bytes = shares[self._own_index].size
        if self._scratch.size < size * share_bytes:
            self._scratch = np.empty(size * share_bytes, BYTES)
        into = list(self._scratch[: size * share_bytes].reshape(size, share_bytes))
        parts = [part.view(out.dtype) for part in rounds.run(shares, into, call, limit_s=limit_s)]
        if is_one_round:
            self._fold(ufunc, parts, out=out)
            return
        results = _split(out, size)
        reduced = results[self._own_index]
        self._fold(ufunc, parts, out=reduced.view(out.dtype))
        rounds.run([reduced] * size, results, call, limit_s=limit_s)

    def _fold(self, ufunc: np.ufunc, parts: list[Array], *, out: Array) -> None:
        own_index = self._own_index
        if own_index > 1 and np.may_share_memory(parts[own_index], out):
            parts[own_index] = parts[own_index].copy()  # fold() would overwrite it too early.
        fold(ufunc, parts, out=out)

    def allgather(
        self, values: Array, call: str, *, nbytes: int, limit_s: float, ranks: Sequence[int] = ()
    ) -> list[Array]:
        """Return the arrays of all leaders. The caller must not write to those of other nodes.

        Args:
            nbytes: the size of the user's array, which is the same in all leaders.
        """
        uses_objects = self._chooses_objects(nbytes, call, limit_s, ranks)
        if not uses_objects and (rounds := self._linked_rounds(ranks)) is not None:
            size = len(self._ranks)
            parts = rounds.run([values.view(BYTES)] * size, [None] * size, call, limit_s=limit_s)
            return [part.view(values.dtype) for part in parts]
        return self._gather_through_actor(values, call, limit_s, ranks)

    def _gather_through_actor(
        self, values: Array, call: str, limit_s: float, ranks: Sequence[int] = ()
    ) -> list[Array]:
        payload = values if values.nbytes <= _INLINE_BYTES else api.put(values)
        gathered = self._exchange(payload, call, limit_s=limit_s, ranks=ranks)
        gathered[(ranks or self._ranks).index(self._group.rank)] = values
        large = [index for index, item in enumerate(gathered) if not isinstance(item, np.ndarray)]
        if large:  # Fetch them concurrently.
            arrays = self._get([gathered[index] for index in large], call, limit_s=limit_s)
            for index, array in zip(large, arrays, strict=True):
                gathered[index] = array
        return gathered


def _split(values: Array, count: int) -> list[Array]:
    """Return the bytes of `count` shares of nearly the same length."""
    step = -(-values.size // count)
    return [values[index * step : (index + 1) * step].view(BYTES) for index in range(count)]


def _get(group: GroupState, membership: Membership, refs: Any, call: str, *, limit_s: float) -> Any:
    """Get values, and raise CollectiveError if a rank or the rendezvous is lost."""
    try:
        return api.get(refs, timeout=limit_s)
    except errors.ClusterError as error:
        dead = [info.rank for info in membership.members if not is_alive(info)]
        if dead:
            group.on_rank_lost(dead[0], "")
        else:
            group.on_interrupted(call, error)
        raise group.error() from error
