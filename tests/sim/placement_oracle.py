"""The oracle for scheduling guarantees, based on what the workers actually run.

Workers report the start and end of each task and actor. The oracle asserts that no node exceeds its
resources, that a task without retries runs at most once, that hard placement constraints hold, that
only one incarnation of an actor runs at a time, and that each name has one actor.
"""

from typing import TYPE_CHECKING, Any

from tests.sim.scripts import PURE, kind_of
from zray.brokers.actor_manager.manager import UNREFERENCED
from zray.protocol.ids import node_of
from zray.protocol.specs import ActorSpec

if TYPE_CHECKING:
    from tests.sim.worker import SimWorker
    from tests.sim.world import World


_OUTLIVES_ACTOR = ("shared", "service")
"""The isolation modes in which the process outlives its actor."""
NOTIFICATION_DELAY_S = 0.5
"""An upper bound on the time for a node to learn that a worker has blocked or unblocked."""


class PlacementOracle:
    """Tracks the running tasks and actors, and asserts their guarantees."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._tasks: dict[SimWorker, dict[str, int]] = {}
        """The resources that each worker's current task holds."""
        self._released_cpu: set[SimWorker] = set()
        """The workers whose task is a straggler that has released its CPU."""
        self._waited_at: dict[SimWorker, float] = {}
        self._begun: dict[tuple[bytes, int], list[SimWorker]] = {}
        """By task, the workers that have run it, not counting reconstruction."""
        self._superseded: set[tuple[SimWorker, bytes, int]] = set()
        self._specs: dict[bytes, ActorSpec] = {}
        self._killed: set[bytes] = set()
        self._instances: dict[bytes, dict[SimWorker, int]] = {}
        """By actor, the workers that have an instance, with its incarnation."""
        self._executing_nodes: dict[bytes, set[bytes]] = {}

    # -- tasks -----------------------------------------------------------------------------------

    def task_started(
        self, worker: SimWorker, kind: str, client: bytes, number: int, *, was_lost: bool
    ) -> None:
        """Check a task that starts. `was_lost` marks a rerun that reconstructs a lost object."""
        resources, _returns, retries, where = kind_of(kind)
        if not was_lost:
            before = self._begun.setdefault((client, number), [])
            for other in before:
                may_run_again = retries != 0 and (kind == PURE or self._is_lost(other, client))
                assert may_run_again, (
                    f"{worker.name} reruns task {number:x} of {self.world.name(client)}, "
                    f"which already ran in {other.name}"
                )
            before.append(worker)
        self._check_place(worker, where, kind)
        self._tasks[worker] = dict(resources)
        has_ended = (worker, client, number) in self._superseded
        if has_ended or (kind == PURE and not worker.uses_cpu):
            self._tasks[worker].pop("CPU")  # The node releases the CPU of an idle straggler.
            self._released_cpu.add(worker)
        self._check_load(worker.node)

    def _is_lost(self, worker: SimWorker, client: bytes) -> bool:
        """Return whether a fault may have lost a worker's result on its way to the client."""
        loss_oracle = self.world.loss_oracle
        exposed = () if loss_oracle is None else loss_oracle.exposed
        return worker.dead or worker.node in exposed or node_of(client) in exposed

    def task_blocked(self, worker: SimWorker) -> None:
        """Record that a task has blocked and released its CPU."""
        self._waited_at[worker] = self.world.now
        self._tasks.get(worker, {}).pop("CPU", None)

    def task_superseded(self, worker: SimWorker, client: bytes, number: int) -> None:
        """Record that another attempt has won, so this one no longer counts against the CPUs."""
        self._superseded.add((worker, client, number))
        if worker.current == (client, number):
            self._tasks.get(worker, {}).pop("CPU", None)
            self._released_cpu.add(worker)

    def task_ended(self, worker: SimWorker) -> None:
        self._tasks.pop(worker, None)
        if worker in self._released_cpu:
            self._released_cpu.discard(worker)
            self._waited_at[worker] = self.world.now  # It continues before its node is notified.

    def _check_place(self, worker: SimWorker, where: list[Any] | None, what: str) -> None:
        if where is None:
            return
        _strategy, node, soft, labels = where[:4]
        if node and not soft:
            assert worker.node == node, f"{worker.name} runs {what} against its node affinity"
        has = self.world.nodes[worker.node].settings.get("labels", {})
        for label, value in labels.items():
            assert has.get(label) == value, (
                f"{worker.name} runs {what}, but the label {label} does not match"
            )

    def _check_load(self, node: bytes) -> None:
        held = {"CPU": 0}
        for worker, resources in self._tasks.items():
            if worker.node == node and not worker.dead:
                _add(held, resources)
                if (
                    self.world.now - self._waited_at.get(worker, -NOTIFICATION_DELAY_S)
                    < NOTIFICATION_DELAY_S
                ):
                    held["CPU"] -= resources.get("CPU", 0)
        for actor, instances in self._instances.items():
            for worker in instances:
                if worker.node == node and not worker.dead:
                    _add(held, self._specs[actor].resources)
        node_resources = self.world.nodes[node].resources
        total = dict(node_resources.total)
        # An unblocked task resumes at once, so the node may be oversubscribed for a while. The same
        # holds for reconstruction tasks that run beside the tasks waiting for them.
        _add(total, node_resources._debt)
        for name, amount in held.items():
            assert amount <= total.get(name, 0), (
                f"{self.world.name(node)} uses {amount} of {name}, but has only {total}"
            )

    # -- actors ----------------------------------------------------------------------------------

    def actor_created(self, actor: bytes, spec: ActorSpec) -> None:
        self._specs[actor] = spec

    def actor_killed(self, actor: bytes) -> None:
        self._killed.add(actor)

    def actor_found(self, actor: bytes) -> None:
        """Assert that a lookup by name has not returned an actor that was already released."""
        owner_node = self.world.nodes[node_of(actor)]
        result, dead = (
            owner_node.actor_manager.actors.get(actor),
            owner_node.actor_manager.dead.get(actor),
        )
        # A partitioned node's handles do not count as references.
        if not self._may_be_partitioned():
            has_ended = dead is not None and dead.cause == UNREFERENCED
            assert not has_ended, f"a lookup returned {self.world.name(actor)}, which has exited"
            ends = result is not None and result.ending
            assert not ends, f"a lookup returned {self.world.name(actor)}, which is about to exit"

    def check_name_released(self, actor: bytes) -> None:
        """Assert that the actor's name is free, after kill() has returned."""
        if self._may_be_partitioned():
            return
        catalogs: list[Any] = [node.local_tables for node in self.world.nodes.values()]
        holders = [holder for catalog in catalogs for holder in catalog.names.values()]
        shared = getattr(self.world, "gcs", None)
        if shared is not None:
            holders += [entry.value for _name, entry in shared.store.scan("names").entries]
        assert actor not in holders, f"the name of {self.world.name(actor)} is still registered"

    def _may_be_partitioned(self) -> bool:
        loss_oracle = self.world.loss_oracle
        return loss_oracle is not None and bool(loss_oracle.exposed)

    def actor_started(self, worker: SimWorker, actor: bytes, incarnation: int) -> None:
        """Check an actor whose constructor is about to run."""
        spec = self._specs[actor]
        self._check_place(worker, spec.where, self.world.name(actor))
        self._instances.setdefault(actor, {})[worker] = incarnation
        self._executing_nodes.setdefault(actor, set()).add(worker.node)
        self.actor_runs(worker, actor)
        self._check_name(worker, actor, spec)
        self._check_load(worker.node)

    def executing_nodes(self, actor: bytes) -> set[bytes]:
        """Return the nodes on which an actor has run."""
        return self._executing_nodes.get(actor, set())

    def actor_runs(self, worker: SimWorker, actor: bytes) -> None:
        """Assert that no other worker can run this actor's code now."""
        if actor in self._killed and self._specs[actor].isolation in _OUTLIVES_ACTOR:
            return  # The process is not killed, so a running call finishes.
        for other in self._instances.get(actor, {}):
            assert other is worker or other.dead or other.stopped, (
                f"{self.world.name(actor)} runs in {worker.name} and in {other.name}"
            )

    def _check_name(self, worker: SimWorker, actor: bytes, spec: ActorSpec) -> None:
        for other, instances in self._instances.items():
            other_spec = self._specs[other]
            if other == actor or spec.name is None or other_spec.name != spec.name:
                continue
            running = [each.name for each in instances if not each.dead and not each.stopped]
            assert not running or other_spec.isolation in _OUTLIVES_ACTOR, (
                f"{self.world.name(actor)} starts in {worker.name} with the name of "
                f"{self.world.name(other)}, which still runs in {running}"
            )

    def actor_ended(self, worker: SimWorker, actor: bytes) -> None:
        self._instances.get(actor, {}).pop(worker, None)

    # -- deaths ----------------------------------------------------------------------------------

    def worker_died(self, worker: SimWorker) -> None:
        self._tasks.pop(worker, None)
        for instances in self._instances.values():
            instances.pop(worker, None)


def _add(held: dict[str, int], resources: dict[str, int]) -> None:
    for name, amount in resources.items():
        held[name] = held.get(name, 0) + amount
