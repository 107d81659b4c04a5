"""A simulated driver that checks actor failover while owner nodes die one after another.

Remote tasks create actors with survives="node". Every call must run exactly once and in order. An
error is a failure unless the run had faults other than this driver's kills, which are spaced so
that each failover can complete.
"""

from typing import Any

from tests.sim.journal_driver import JournalDriver
from tests.sim.process import Program, SimError
from zray.brokers.gcs.records import NodeRecord
from zray.protocol.ids import node_of

SPEC_REPLICATION_S = 0.3
"""The time for a new successor to receive the actor specs, even over a slow link."""
FAILOVER_S = 6.0
"""The time after a node's death for its successor to take over and get its own successor."""
UNREAD_MAX = 50
"""The limit on unread replies. A restarted actor can resend only 64 to a remote caller."""


class FailoverDriver(JournalDriver):
    """Calls journaled actors, and kills their owner nodes."""

    kills = 0

    def program(self) -> Program:
        rng = self.rng
        for _ in range(rng.choice((1, 2, 3))):
            yield from self._new_log()
        yield from self.sleep(rng.choice((0.0, 0.3, 1.0)))
        for _ in range(rng.choice((1, 1, 2, 3))):
            yield from self._append()
            yield from self._kill_an_owner_node()
            for _ in range(rng.choice((1, 3))):
                yield from self._append()
                yield from self._pause()
            yield from self._check_replies(drain=True)
            yield from self.sleep(FAILOVER_S)
        self.logs.clear()
        for _ in range(4):
            self.flush()
            yield from self.wait_until(lambda: False, 0.1)
        self.flush()

    def _options(self) -> dict[str, Any]:
        return {**super()._options(), "survives": "node"}

    def _is_created_remotely(self) -> bool:
        return self.is_multi_node

    def _append(self) -> Program:
        if len(self.called) > UNREAD_MAX // 2:
            yield from self._check_replies(drain=True)
        yield from super()._append()

    def _current_owner_node(self, node: bytes) -> bytes:
        """Follow the successors in the GCS to the node that now owns a node's metadata."""
        row = self.world.gcs.store.get("nodes", node)
        while node not in self.world.nodes and row is not None:
            node = NodeRecord.unpack(row.value).successor
            row = self.world.gcs.store.get("nodes", node)
        return node

    def _kill_an_owner_node(self) -> Program:
        node_ids = {self._current_owner_node(node_of(handle.route.actor)) for handle in self.logs}
        node_ids -= {node_of(self.identity), b""}
        for owner_node in sorted(node_ids):
            row = self.world.gcs.store.get("nodes", owner_node)
            member: Any = self.world.nodes.get(owner_node)
            if row is None or member is None or member.cluster.gcs_proxy is not None:
                continue
            if NodeRecord.unpack(row.value).successor in self.world.nodes:
                yield from self.sleep(SPEC_REPLICATION_S)
                self.kills += not member.dead
                member.crash("injected fault, to force a failover")
                return

    def _check_loss(self, error: SimError, actor: bytes) -> None:
        world = self.world
        if (
            len(world.loss_oracle.exposed) > self.kills
            or world.gcs.incarnations > 1
            or not world.gcs.alive
        ):
            super()._check_loss(error, actor)
            return
        raise AssertionError(f"{self.name} got {error.kind} for {world.name(actor)}") from error
