"""Extends the random program of driver.py with the features of a cluster.

The program also uses SPREAD, labels, node affinity, resources that only one node has, and placement
groups. It stores references in actors and reads them back, so that references travel between nodes
and jobs.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from tests.sim.driver import FAULT_ERRORS, SimDriver, TrackedRef
from tests.sim.process import Program, SimError
from tests.sim.runtime import SimHandle
from tests.sim.scripts import ANY, STRATEGIES, expected_result, in_group
from zray.protocol import messages
from zray.protocol.codec import Message

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld

GROUP_ERRORS = ("TaskPlacementGroupRemovedError", "ActorPlacementGroupRemovedError")
GROUPS_MAX = 2
LONG_LIVED_MAX = 3
KEEPERS_MAX = 3


class NodesDriver(SimDriver):
    """A driver process in a cluster."""

    world: NodesWorld
    last_wait_s = 0.1
    is_multi_node = True
    fault_errors = FAULT_ERRORS | {"TaskUnschedulableError", "ActorUnschedulableError"}
    fault_errors |= {"ClusterError", "GcsUnavailableError"}

    def __init__(
        self,
        world: Any,
        identity: bytes,
        *,
        steps: int,
        crashes: bool,
        members: list[bytes],
        early: bool,
    ) -> None:
        self.members = members
        self.early = early
        """Whether the driver starts before all nodes have joined, so placement may fail."""
        super().__init__(world, identity, steps=steps, crashes=crashes, small_store=False)
        self.leaves = self.rng.random() < 0.5
        self.runs_long = self.rng.random() < 0.25
        self.groups: dict[bytes, list[TrackedRef]] = {}
        """The placement groups, each with the results of its tasks and calls."""
        self.long_lived: list[SimHandle] = []

    def actions(self) -> list[tuple[int, Callable[[], Program]]]:
        return [
            *super().actions(),
            (8, self._remote_tasks),
            (6, self._keep),
            (4, self._group),
            (60 if self.runs_long else 0, self._call_long_lived),
        ]

    def tolerates(self, error: SimError) -> bool:
        away = ("GcsUnavailableError", "ClusterError", "ActorUnavailableError")
        return super().tolerates(error) or (self.world.had_faults and error.kind in away)

    def ends(self) -> Program:
        """Remove all placement groups, so that no other program waits for their resources."""
        while self.groups:
            yield from self._end_group()
        self.long_lived.clear()

    def on_control_message(self, message: Message) -> None:
        """Accept only log messages."""
        assert isinstance(message, messages.Log), (
            f"{self.name} got the unexpected message {message}"
        )

    def finished(self) -> None:
        if self.leaves:
            self.leave()

    def _remote_tasks(self) -> Program:
        rng = self.rng
        node = rng.choice(self.members).hex()
        kind = rng.choice(("spread", "left", "side", f"on:{node}", f"near:{node}"))
        for _ in range(rng.choice((1, 2, 5))):
            script = self._script(0 if kind == "side" else 2)
            script["open"] = script["open"] and kind != "side"
            arguments = self._sample_refs(rng.choice((0, 1)))
            script["refs"] = [
                (held.ref, held.expected) for held in self._sample_refs(rng.choice((0, 0, 1, 2)))
            ]
            refs = yield from self.submit(
                kind, script, [held.ref for held in arguments], large=rng.random() < 0.1
            )
            expected = expected_result(script, [held.expected for held in arguments])
            if self.early or (kind.startswith("on:") and self.world.had_faults):
                expected = ANY  # The node may be dead, or may not have joined yet.
            self.held += [TrackedRef(ref, expected) for ref in refs]

    def actor_options(self) -> dict[str, Any]:
        rng = self.rng
        options = super().actor_options()
        if self.early:
            return options
        if options["isolation"] == "process" and rng.random() < 0.5:
            node = rng.choice(self.members)
            places = (
                *STRATEGIES.values(),
                ["DEFAULT", node, True, {}],
                ["DEFAULT", node, False, {}],
            )
            options["where"] = rng.choice(places)
        return options

    def _keep(self) -> Program:
        """Store references in an actor, and get back those that it stored before."""
        if not self.handles:
            yield from self._new_actor()
        handle, _fails = self.rng.choice(self.handles)
        script = {**self._script(0), "keep": True, "out": "plain", "open": False}
        script["refs"] = [
            (held.ref, held.expected) for held in self._sample_refs(self.rng.choice((1, 2)))
        ]
        (ref,) = yield from self.call_actor(handle, script, [])
        self.held.append(TrackedRef(ref, ANY))

    def _call_long_lived(self) -> Program:
        """Keep calling restartable actors for long enough that faults outlast their leases."""
        if len(self.long_lived) < LONG_LIVED_MAX:
            script = {**self._script(0), "out": "plain", "crash": 0}
            options = {**self.actor_options(), "restarts": -1, "isolation": "process"}
            self.long_lived.append((yield from self.create_actor(script, [], options)))
        for handle in self.long_lived:
            script = {**self._script(0), "open": False}
            (ref,) = yield from self.call_actor(handle, script, [], retries=-1)
            self.held.append(TrackedRef(ref, expected_result(script, [])))
        yield from self.sleep(self.rng.uniform(0.2, 1.2))

    # -- placement groups ------------------------------------------------------------------------

    def _group(self) -> Program:
        """Reserve "berth", which only groups use, and run tasks and an actor in the group."""
        rng = self.rng
        if len(self.groups) >= GROUPS_MAX:
            yield from self._end_group()
        strategy = rng.choice(("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD"))
        count = rng.choice((1, 2, 2, 3))
        bundles = [[{"berth": rng.choice((10000, 20000))}, {}] for _ in range(count)]
        fields = ["", "", strategy, bundles, False]
        group = yield from self.request(messages.Group("create", fields))
        held = self.groups[group] = []
        for _ in range(rng.choice((1, 3))):
            bundle = rng.choice((-1, rng.randrange(count)))
            script = {**self._script(0), "open": False}
            refs = yield from self.submit(f"in:{group.hex()}:{bundle}", script)
            held += [TrackedRef(ref, expected_result(script, [])) for ref in refs]
        if rng.random() < 0.5:
            options = {
                "restarts": rng.choice((0, -1)),
                "resources": {"berth": 10000},
                "placement": {"berth": 10000},
                "isolation": "process",
                "where": in_group(group.hex(), "-1"),
            }
            handle = yield from self.create_actor(
                {**self._script(0), "out": "plain", "crash": 0}, [], options
            )
            script = {**self._script(0), "open": False}
            (ref,) = yield from self.call_actor(handle, script, [])
            held.append(TrackedRef(ref, expected_result(script, [])))
        yield from self.sleep(rng.choice((0.0, 0.01, 0.3)))

    def _end_group(self) -> Program:
        group, held = next(iter(self.groups.items()))
        yield from self.wait_until(
            lambda: all(self.ready(each.ref.key) for each in held), self.rng.choice((0.0, 0.1, 1.0))
        )
        while True:
            try:
                yield from self.request(messages.Group("remove", [group]))
                break
            except SimError as error:
                if not self.tolerates(error):
                    raise
        del self.groups[group]
        for each in held:
            try:
                value = yield from self.get(each.ref)
            except SimError as error:
                if error.kind not in GROUP_ERRORS:
                    self._check_error(error, each.expected, each.ref)
            else:
                self._compare(value, each.expected)
                self.world.in_groups += 1
