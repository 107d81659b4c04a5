"""The collective operations for a group on one node, and for a group on several.

On several nodes, an operation first reduces or gathers within each node. The nodes' leaders then
exchange those results, and each leader broadcasts the outcome within its node.
"""

from collections.abc import Callable, Iterator, Sequence

import numpy as np

from zray.util.collective import shm_algorithms
from zray.util.collective.buffers import BYTES, Array
from zray.util.collective.communicator import Communicator
from zray.util.collective.group import MISMATCH_PREFIX, CallMismatchError
from zray.util.collective.inter_node import Bridge

_FOREVER_S = 1e9


class SingleNode:
    """The operations of a group on one node. `call` is a description that all ranks must match."""

    def __init__(self, communicator: Communicator) -> None:
        self._communicator = communicator
        self._lanes = communicator.lanes

    def barrier(self, call: str) -> None:
        self._communicator.run_steps(shm_algorithms.barrier(), call)

    def allreduce(self, values: Array, ufunc: np.ufunc, call: str) -> None:
        self._communicator.run_steps(shm_algorithms.allreduce(self._lanes, values, ufunc), call)

    def reduce(self, values: Array, ufunc: np.ufunc, call: str, *, root: int) -> None:
        self._communicator.run_steps(
            shm_algorithms.reduce(self._lanes, values, ufunc, root=root), call
        )

    def broadcast(self, data: Array, call: str, *, root: int) -> None:
        self._communicator.run_steps(shm_algorithms.broadcast(self._lanes, data, root=root), call)

    def allgather(self, results: Sequence[Array], data: Array, call: str) -> None:
        self._communicator.run_steps(shm_algorithms.allgather(self._lanes, results, data), call)

    def reducescatter(
        self, result: Array, arrays: Sequence[Array], ufunc: np.ufunc, call: str
    ) -> None:
        self._communicator.run_steps(
            shm_algorithms.reducescatter(self._lanes, result, arrays, ufunc), call
        )

    def transfer(self, data: Array, call: str, *, source: int, target: int) -> None:
        """Copy bytes from one rank to another. Only those two ranks call this."""
        own_rank = self._communicator.group.rank
        pair = self._communicator.pair(target if own_rank == source else source)
        root = int(source > target)
        pair.run(
            shm_algorithms.broadcast(pair.lanes, data, root=root),
            call,
            limit_s=self._communicator.limit_s,
        )


class MultiNode(SingleNode):
    """The hierarchical operations of a group on several nodes.

    Args:
        nodes: the ranks of each node, in the order of their leaders.
    """

    def __init__(
        self, communicator: Communicator, bridge: Bridge, nodes: Sequence[Sequence[int]]
    ) -> None:
        super().__init__(communicator)
        self._bridge = bridge
        self._nodes = nodes
        self._is_leader = communicator.group.rank == communicator.ranks[0]

    # -- the two phases --------------------------------------------------------------------------

    def _local_phase(self, steps: Iterator[None], call: str) -> None:
        """Run steps with the ranks of this node, and report a mismatch to the other nodes."""
        try:
            self._communicator.run_steps(steps, call)
        except CallMismatchError as refusal:
            if self._is_leader:
                self._report_mismatch(refusal)
            raise

    def _report_mismatch(self, mismatch: CallMismatchError) -> None:
        try:
            self._bridge.barrier(f"{MISMATCH_PREFIX}{mismatch}", limit_s=self._communicator.limit_s)
        except CallMismatchError:
            return  # Expected: all leaders now raise it.

    def _global_phase(
        self, exchange: Callable[[], None], arrays: Sequence[Array], call: str
    ) -> None:
        """Run `exchange` on the leader, and then broadcast `arrays` within the node."""
        if self._is_leader:
            try:
                exchange()
            except CallMismatchError as refusal:
                self._communicator.run_steps(
                    shm_algorithms.barrier(), f"{MISMATCH_PREFIX}{refusal}"
                )
                raise
        # No timeout here: the leader has its own, and its failure ends this wait.
        self._communicator.run_steps(shm_algorithms.barrier(), call, limit_s=_FOREVER_S)
        for data in arrays:
            self._communicator.run_steps(shm_algorithms.broadcast(self._lanes, data, root=0), call)

    # -- the operations --------------------------------------------------------------------------

    def barrier(self, call: str) -> None:
        self._local_phase(shm_algorithms.barrier(), call)

        def exchange() -> None:
            self._bridge.barrier(call, limit_s=self._communicator.limit_s)

        self._global_phase(exchange, (), call)

    def allreduce(self, values: Array, ufunc: np.ufunc, call: str) -> None:
        total = self._reduce_all(values, ufunc, call, broadcast=True)
        if self._is_leader:
            values[:] = total

    def _reduce_all(self, values: Array, ufunc: np.ufunc, call: str, *, broadcast: bool) -> Array:
        """Reduce over all ranks. Without `broadcast`, only the leaders get the result."""
        # A leader works on another array: none may change before all nodes have their result.
        local = total = values
        if self._lanes.size == 1:
            total = self._bridge.result_like(values)
        elif self._is_leader:
            local = total = self._bridge.result_like(values)
            total[:] = values
        self._local_phase(shm_algorithms.reduce(self._lanes, local, ufunc, root=0), call)

        def exchange() -> None:
            limit_s = self._communicator.limit_s
            self._bridge.allreduce(local, ufunc, call, out=total, limit_s=limit_s)

        self._global_phase(exchange, [total.view(BYTES)] if broadcast else (), call)
        return total

    def reduce(self, values: Array, ufunc: np.ufunc, call: str, *, root: int) -> None:
        total = self._reduce_all(values, ufunc, call, broadcast=False)
        own_rank, leader = self._communicator.group.rank, self._communicator.ranks[0]
        if own_rank == root == leader:
            values[:] = total
        elif root in self._communicator.ranks and own_rank in (root, leader):
            super().transfer(total.view(BYTES), call, source=leader, target=root)

    def broadcast(self, data: Array, call: str, *, root: int) -> None:
        if any(len(ranks) > 1 for ranks in self._nodes):
            self.barrier(call)  # No array may change before all nodes have agreed on the call.
        is_local = root in self._communicator.ranks
        if is_local:
            local_root = self._communicator.local_rank_of(root)
            self._local_phase(shm_algorithms.broadcast(self._lanes, data, root=local_root), call)
        else:
            self._local_phase(shm_algorithms.barrier(), call)

        def exchange() -> None:
            empty = data[:0]
            gathered = self._bridge.allgather(
                data if is_local else empty,
                call,
                nbytes=data.nbytes,
                limit_s=self._communicator.limit_s,
            )
            if not is_local:
                (data[:],) = [part for part in gathered if part.size] or [empty]

        self._global_phase(exchange, () if is_local else [data], call)

    def allgather(self, results: Sequence[Array], data: Array, call: str) -> None:
        self.barrier(call)
        local_ranks = self._communicator.ranks
        self._local_phase(
            shm_algorithms.allgather(self._lanes, [results[rank] for rank in local_ranks], data),
            call,
        )

        def exchange() -> None:
            own_data = np.concatenate([results[rank] for rank in local_ranks])
            gathered = self._bridge.allgather(
                own_data, call, nbytes=data.nbytes, limit_s=self._communicator.limit_s
            )
            for ranks, node_data in zip(self._nodes, gathered, strict=True):
                for rank, part in zip(ranks, np.split(node_data, len(ranks)), strict=True):
                    if rank not in local_ranks:
                        results[rank][:] = part

        others = [result for rank, result in enumerate(results) if rank not in local_ranks]
        self._global_phase(exchange, others, call)

    def reducescatter(
        self, result: Array, arrays: Sequence[Array], ufunc: np.ufunc, call: str
    ) -> None:
        everything = np.concatenate(arrays)
        self.allreduce(everything, ufunc, call)
        begin = self._communicator.group.rank * result.size
        result[:] = everything[begin : begin + result.size]

    def transfer(self, data: Array, call: str, *, source: int, target: int) -> None:
        if {source, target} <= set(self._communicator.ranks):
            super().transfer(data, call, source=source, target=target)
            return
        is_source = self._communicator.group.rank == source
        ranks = sorted((source, target))
        payload = data if is_source else data[:0]
        gathered = self._bridge.allgather(
            payload, call, nbytes=data.nbytes, limit_s=self._communicator.limit_s, ranks=ranks
        )
        if not is_source:
            data[:] = gathered[ranks.index(source)]
