"""The oracle for scheduling guarantees, based on what the workers actually run.

Workers report the start and end of each task and actor. The oracle asserts that no node exceeds its
resources, that a task without retries runs at most once, that hard placement constraints hold, that
only one incarnation of an actor runs at a time, and that each name has one actor.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tests.sim.scripts import PURE, kind_of
from zray.brokers.actor_manager.manager import UNREFERENCED
from zray.protocol.ids import node_of

if TYPE_CHECKING:
    from tests.sim.worker import SimWorker
    from tests.sim.world import World


_GOES_ON = ("shared", "service")
"""The isolation modes in which the process outlives its actor."""
HEARD_S = 0.5
"""An upper bound on the time for a node to learn that a worker has blocked or unblocked."""


class Witness:
    """Tracks the running tasks and actors, and asserts their guarantees."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._tasks: dict[SimWorker, dict[str, int]] = {}
        """The resources that each worker's current task holds."""
        self._lent: set[SimWorker] = set()
        """The workers whose task is a straggler that has released its CPU."""
        self._waited_at: dict[SimWorker, float] = {}
        self._begun: dict[tuple[bytes, int], list[SimWorker]] = {}
        """By task, the workers that have run it, not counting reconstruction."""
        self._superseded: set[tuple[SimWorker, bytes, int]] = set()
        self._details: dict[bytes, dict[str, Any]] = {}
        self._killed: set[bytes] = set()
        self._copies: dict[bytes, dict[SimWorker, int]] = {}
        """By actor, the workers that have an instance, with its incarnation."""
        self._hosts: dict[bytes, set[bytes]] = {}

    # -- tasks -----------------------------------------------------------------------------------

    def task_begins(
        self, worker: SimWorker, kind: str, client: bytes, number: int, *, was_lost: bool
    ) -> None:
        """Check a task that starts. `was_lost` marks a rerun that reconstructs a lost object."""
        resources, _returns, retries, where = kind_of(kind)
        if not was_lost:
            before = self._begun.setdefault((client, number), [])
            for other in before:
                may_run_again = retries != 0 and (kind == PURE or self._is_lost(other, client))
                assert may_run_again, (
                    f"{worker.name} reruns task {number:x} of {self.world.name(client)}, which already "
                    f"ran in {other.name}"
                )
            before.append(worker)
        self._check_place(worker, where, kind)
        self._tasks[worker] = dict(resources)
        is_over = (worker, client, number) in self._superseded
        if is_over or (kind == PURE and not worker.uses_cpu):
            self._tasks[worker].pop("CPU")  # The node releases the CPU of an idle straggler.
            self._lent.add(worker)
        self._check_load(worker.node)

    def _is_lost(self, worker: SimWorker, client: bytes) -> bool:
        """Return whether a fault may have lost a worker's result on its way to the client."""
        losses = self.world.losses
        exposed = () if losses is None else losses.exposed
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
            self._lent.add(worker)

    def task_ended(self, worker: SimWorker) -> None:
        self._tasks.pop(worker, None)
        if worker in self._lent:
            self._lent.discard(worker)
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
                if self.world.now - self._waited_at.get(worker, -HEARD_S) < HEARD_S:
                    held["CPU"] -= resources.get("CPU", 0)
        for actor, copies in self._copies.items():
            for worker in copies:
                if worker.node == node and not worker.dead:
                    _add(held, self._details[actor]["resources"])
        accounts = self.world.nodes[node].resources
        total = dict(accounts.total)
        # An unblocked task resumes at once, so the node may be oversubscribed for a while. The same
        # holds for reconstruction tasks that run beside the tasks waiting for them.
        _add(total, accounts._debt)
        for name, amount in held.items():
            assert amount <= total.get(name, 0), (
                f"{self.world.name(node)} uses {amount} of {name}, but has only {total}"
            )

    # -- actors ----------------------------------------------------------------------------------

    def actor_created(self, actor: bytes, details: dict[str, Any]) -> None:
        self._details[actor] = details

    def actor_killed(self, actor: bytes) -> None:
        self._killed.add(actor)

    def actor_found(self, actor: bytes) -> None:
        """Assert that a lookup by name has not returned an actor that was already released."""
        home = self.world.nodes[node_of(actor)]
        found, dead = home.actor_manager.actors.get(actor), home.actor_manager.dead.get(actor)
        # A partitioned node's handles do not count as references.
        if not self._may_be_cut_off():
            is_over = dead is not None and dead.cause == UNREFERENCED
            assert not is_over, f"a lookup returned {self.world.name(actor)}, which has exited"
            ends = found is not None and found.ending
            assert not ends, f"a lookup returned {self.world.name(actor)}, which is about to exit"

    def name_is_free(self, actor: bytes) -> None:
        """Assert that the actor's name is free, after kill() has returned."""
        if self._may_be_cut_off():
            return
        catalogs: list[Any] = [node.local_tables for node in self.world.nodes.values()]
        holders = [holder for catalog in catalogs for holder in catalog.names.values()]
        shared = getattr(self.world, "gcs", None)
        if shared is not None:
            holders += [entry.value for _name, entry in shared.store.scan("names").entries]
        assert actor not in holders, f"the name of {self.world.name(actor)} is still registered"

    def _may_be_cut_off(self) -> bool:
        losses = self.world.losses
        return losses is not None and bool(losses.exposed)

    def actor_begins(self, worker: SimWorker, actor: bytes, incarnation: int) -> None:
        """Check an actor whose constructor is about to run."""
        details = self._details[actor]
        self._check_place(worker, details.get("where"), self.world.name(actor))
        self._copies.setdefault(actor, {})[worker] = incarnation
        self._hosts.setdefault(actor, set()).add(worker.node)
        self.actor_moves(worker, actor)
        self._check_name(worker, actor, details)
        self._check_load(worker.node)

    def hosts_of(self, actor: bytes) -> set[bytes]:
        """Return the nodes on which an actor has run."""
        return self._hosts.get(actor, set())

    def actor_moves(self, worker: SimWorker, actor: bytes) -> None:
        """Assert that no other worker can run this actor's code now."""
        if actor in self._killed and self._details[actor]["isolation"] in _GOES_ON:
            return  # The process is not killed, so a running call finishes.
        for other in self._copies.get(actor, {}):
            assert other is worker or other.dead or other.stopped, (
                f"{self.world.name(actor)} runs in {worker.name} and in {other.name}"
            )

    def _check_name(self, worker: SimWorker, actor: bytes, details: dict[str, Any]) -> None:
        for other, copies in self._copies.items():
            its = self._details[other]
            if other == actor or details["name"] is None or its["name"] != details["name"]:
                continue
            moving = [each.name for each in copies if not each.dead and not each.stopped]
            assert not moving or its["isolation"] in _GOES_ON, (
                f"{self.world.name(actor)} starts in {worker.name} with the name of "
                f"{self.world.name(other)}, which still runs in {moving}"
            )

    def actor_ended(self, worker: SimWorker, actor: bytes) -> None:
        self._copies.get(actor, {}).pop(worker, None)

    # -- deaths ----------------------------------------------------------------------------------

    def worker_died(self, worker: SimWorker) -> None:
        self._tasks.pop(worker, None)
        for copies in self._copies.values():
            copies.pop(worker, None)


def _add(held: dict[str, int], resources: dict[str, int]) -> None:
    for name, amount in resources.items():
        held[name] = held.get(name, 0) + amount
