"""Each operation, on one node and on several.

What    OneNode runs the steps of an operation with all ranks. ManyNodes has them reduce or gather
        on each node first; then the first rank of each node exchanges that with the others', and
        hands it on to its own.
Never   looks at what users pass: see operations.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from zray.util.collective import shm_algorithms
from zray.util.collective.buffers import BYTES, Array
from zray.util.collective.communicator import Member
from zray.util.collective.group import REFUSAL, Disagreement
from zray.util.collective.inter_node import Bridge

_FOREVER_S = 1e9


class OneNode:
    """The operations of a group on one node. `call` is the same text in all ranks."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._lanes = member.lanes

    def barrier(self, call: str) -> None:
        """Wait for all."""
        self._member.together(shm_algorithms.barrier(), call)

    def allreduce(self, values: Array, ufunc: np.ufunc, call: str) -> None:
        """Put the arrays of all together, in each one's own."""
        self._member.together(shm_algorithms.allreduce(self._lanes, values, ufunc), call)

    def reduce(self, values: Array, ufunc: np.ufunc, call: str, *, root: int) -> None:
        """Put the arrays of all together in that of one rank."""
        self._member.together(shm_algorithms.reduce(self._lanes, values, ufunc, root=root), call)

    def broadcast(self, data: Array, call: str, *, root: int) -> None:
        """Copy the bytes of one rank to all."""
        self._member.together(shm_algorithms.broadcast(self._lanes, data, root=root), call)

    def allgather(self, results: Sequence[Array], data: Array, call: str) -> None:
        """Copy the bytes of each rank to all."""
        self._member.together(shm_algorithms.allgather(self._lanes, results, data), call)

    def reducescatter(
        self, result: Array, arrays: Sequence[Array], ufunc: np.ufunc, call: str
    ) -> None:
        """Put together what all have for this rank."""
        self._member.together(
            shm_algorithms.reducescatter(self._lanes, result, arrays, ufunc), call
        )

    def transfer(self, data: Array, call: str, *, source: int, target: int) -> None:
        """Copy the bytes of one rank to one other; both call this, and nobody else."""
        own = self._member.group.rank
        circle = self._member.pair(target if own == source else source)
        root = int(source > target)
        circle.run(
            shm_algorithms.broadcast(circle.lanes, data, root=root),
            call,
            limit_s=self._member.limit_s,
        )


class ManyNodes(OneNode):
    """The operations of a group on several nodes.

    Args:
        member: this rank.
        bridge: its way to other nodes.
        nodes: the ranks of each node, in the order of their first ones.
    """

    def __init__(self, member: Member, bridge: Bridge, nodes: Sequence[Sequence[int]]) -> None:
        super().__init__(member)
        self._bridge = bridge
        self._nodes = nodes
        self._leads = member.group.rank == member.ranks[0]

    # -- what all have in common -----------------------------------------------------------------

    def _here(self, first: Iterator[None], call: str) -> None:
        """Take the first steps with the ranks of this node; other nodes hear if they disagree."""
        try:
            self._member.together(first, call)
        except Disagreement as refusal:
            if self._leads:
                self._tell_other_nodes(refusal)
            raise

    def _tell_other_nodes(self, refusal: Disagreement) -> None:
        try:
            self._bridge.exchange(None, f"{REFUSAL}{refusal}", limit_s=self._member.limit_s)
        except Disagreement:
            return  # As all others now hear.

    def _there(self, exchange: Callable[[], None], arrays: Sequence[Array], call: str) -> None:
        """Have the first rank of the node exchange with the others', and hand on some arrays."""
        if self._leads:
            try:
                exchange()
            except Disagreement as refusal:
                self._member.together(shm_algorithms.barrier(), f"{REFUSAL}{refusal}")
                raise
        # The first rank comes when the others have; its own end ends this.
        self._member.together(shm_algorithms.barrier(), call, limit_s=_FOREVER_S)
        for data in arrays:
            self._member.together(shm_algorithms.broadcast(self._lanes, data, root=0), call)

    # -- the operations --------------------------------------------------------------------------

    def barrier(self, call: str) -> None:
        """Wait for all."""
        self._here(shm_algorithms.barrier(), call)

        def exchange() -> None:
            self._bridge.exchange(None, call, limit_s=self._member.limit_s)

        self._there(exchange, (), call)

    def allreduce(self, values: Array, ufunc: np.ufunc, call: str) -> None:
        """Put the arrays of all together, in each one's own."""
        total = self._total(values, ufunc, call, is_handed_on=True)
        if self._leads:
            values[:] = total

    def _total(self, values: Array, ufunc: np.ufunc, call: str, *, is_handed_on: bool) -> Array:
        """Return the arrays of all together in the first rank of each node, or in all ranks."""
        # No array changes before other nodes have agreed.
        total = values.copy() if self._leads else values
        self._here(shm_algorithms.reduce(self._lanes, total, ufunc, root=0), call)

        def exchange() -> None:
            self._bridge.allreduce(total, ufunc, call, limit_s=self._member.limit_s)

        self._there(exchange, [total.view(BYTES)] if is_handed_on else (), call)
        return total

    def reduce(self, values: Array, ufunc: np.ufunc, call: str, *, root: int) -> None:
        """Put the arrays of all together in that of one rank."""
        total = self._total(values, ufunc, call, is_handed_on=False)
        own, first = self._member.group.rank, self._member.ranks[0]
        if own == root == first:
            values[:] = total
        elif root in self._member.ranks and own in (root, first):
            super().transfer(total.view(BYTES), call, source=first, target=root)

    def broadcast(self, data: Array, call: str, *, root: int) -> None:
        """Copy the bytes of one rank to all."""
        self.barrier(call)  # No array changes before other nodes have agreed.
        is_here = root in self._member.ranks
        if is_here:
            place = self._member.place_of(root)
            self._here(shm_algorithms.broadcast(self._lanes, data, root=place), call)
        else:
            self._here(shm_algorithms.barrier(), call)

        def exchange() -> None:
            nothing = data[:0]
            found = self._bridge.allgather(
                data if is_here else nothing, call, limit_s=self._member.limit_s
            )
            if not is_here:
                (data[:],) = [each for each in found if each.size] or [nothing]

        self._there(exchange, () if is_here else [data], call)

    def allgather(self, results: Sequence[Array], data: Array, call: str) -> None:
        """Copy the bytes of each rank to all."""
        self.barrier(call)
        here = self._member.ranks
        self._here(
            shm_algorithms.allgather(self._lanes, [results[rank] for rank in here], data), call
        )

        def exchange() -> None:
            own = np.concatenate([results[rank] for rank in here])
            found = self._bridge.allgather(own, call, limit_s=self._member.limit_s)
            for ranks, all_of_node in zip(self._nodes, found, strict=True):
                for rank, part in zip(ranks, np.split(all_of_node, len(ranks)), strict=True):
                    if rank not in here:
                        results[rank][:] = part

        others = [result for rank, result in enumerate(results) if rank not in here]
        self._there(exchange, others, call)

    def reducescatter(
        self, result: Array, arrays: Sequence[Array], ufunc: np.ufunc, call: str
    ) -> None:
        """Put together what all have for this rank."""
        everything = np.concatenate(arrays)
        self.allreduce(everything, ufunc, call)
        begin = self._member.group.rank * result.size
        result[:] = everything[begin : begin + result.size]

    def transfer(self, data: Array, call: str, *, source: int, target: int) -> None:
        """Copy the bytes of one rank to one other; both call this, and nobody else."""
        if {source, target} <= set(self._member.ranks):
            super().transfer(data, call, source=source, target=target)
            return
        is_source = self._member.group.rank == source
        ranks = sorted((source, target))
        brings = data if is_source else data[:0]
        found = self._bridge.allgather(brings, call, limit_s=self._member.limit_s, ranks=ranks)
        if not is_source:
            data[:] = found[ranks.index(source)]
