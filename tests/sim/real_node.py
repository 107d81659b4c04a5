"""A simulated node for real drivers and workers, with real shared memory and local tables."""

import glob
import os
from collections.abc import Callable
from functools import partial
from typing import Any

from tests.sim import kernel
from tests.sim.direct_links import SimLinkPort
from tests.sim.member import NodesWorld, SimMember
from tests.sim.memory import SimClientLocks
from tests.sim.real_process import RealWorker
from zray.brokers import node_process
from zray.brokers.io_ports import ClusterIO, NodeIO
from zray.brokers.lineage.local_tables import LocalTables
from zray.brokers.objects.spill import SpillStore
from zray.brokers.objects.types import Pull
from zray.host import node_directory
from zray.protocol.units import RESOURCE_UNITS
from zray.store.segment import Segment

_STORE_BYTES = 64 << 20


class RealNode(SimMember):
    """One node of a scenario.

    Args:
        amounts: its resources, in the units of zray.init().
    """

    _is_stopping = False

    def __init__(
        self,
        world: NodesWorld,
        identity: bytes,
        name: str,
        address: str,
        amounts: dict[str, float],
        joins: str = "",
    ) -> None:
        self.id = identity.hex()
        self.address = address
        self.amounts = amounts
        self._is_client = bool(joins)
        super().__init__(
            world,
            self._start_worker,
            process=identity,
            name=name,
            address=address,
            total={key: int(amount * RESOURCE_UNITS) for key, amount in amounts.items()},
            capacity_bytes=_STORE_BYTES,
            labels={},
            joins=joins,
        )
        for path in node_directory.stale_files(self.directory):
            os.unlink(path)
        node_process._write_report(self, {})
        inline = self.cluster.remote_objects.inline
        inline.take = partial(self._count_push, inline.take)

    def _count_push(self, take: Callable[[Pull], bool], pull: Pull) -> bool:
        was_pushed = pull.object in self.cluster.remote_objects.inline.pushed
        is_complete = take(pull)
        self.world.coverage["pushed object used"] += was_pushed and is_complete
        return is_complete

    def __repr__(self) -> str:
        return f"<node {self.name}>"

    def _open_io(self, process: bytes, total: dict[str, int], *rest: Any) -> NodeIO:
        io = super()._open_io(process, total, *rest)
        # Only journals outlive a node here, so each incarnation has tables of its own.
        folder = os.path.join(self.world.directory, self.id)
        io.spill = SpillStore(os.path.join(folder, "spill"), shared=False)
        io.segment = Segment.create(_STORE_BYTES, io.spill.extents_path)
        io.segment.client_locks = SimClientLocks()
        io.segment.prefault = lambda *_all: None
        io.local_tables = LocalTables(
            folder, node=process, durable=False, resources=total, in_cluster=True
        )
        if self._is_client:
            io.journal_store = None
        kernel.running.on_close.append(self._close_files)
        return io

    def _open_cluster_io(self, address: str) -> ClusterIO:
        io = super()._open_cluster_io(address)
        if not self._is_client and self.world.direct_links.mode != "off":
            io.link_port = SimLinkPort(self, address)
        return io

    def _close_files(self) -> None:
        self.store.close()
        self.local_tables.close(self.world.now)

    def _start_worker(self, identity: bytes) -> None:
        record = self.workers.by_process.get(identity)
        if record is not None and not self.dead:
            RealWorker(self, identity, dict(record.env))

    def end(self) -> None:
        """Stop in order. The node blocks while its workers exit, so a thread runs that code."""
        self._is_stopping = True
        if self.loop.stopping == "its driver has ended":
            self.world.loss_oracle.exposed.add(self.node_id)
        process = kernel.Process(self.name, {})
        dealers = self.cluster.links.dealers
        process.descriptors[dealers.descriptor] = lambda: dealers.readable
        kernel.Thread(target=self._stop, name="node").start(process)

    def _stop(self) -> None:
        kernel.running.on_close.remove(self._close_files)
        self._shut_down()
        with kernel.running.outside():
            super().end()

    def _wake(self) -> None:
        if not self._is_stopping:
            super()._wake()

    @property
    def journals(self) -> list[str]:
        """The paths of the journals and replicas in the node's directory."""
        return sorted(glob.glob(os.path.join(self.directory, "*.journal")))

    @property
    def is_idle(self) -> bool:
        """Whether all resources are free."""
        return self.resources.available == self.resources.total
