"""A simulated driver that runs a random program and checks the result of every get.

The program submits tasks, maps and generators, creates and kills actors, passes and drops
references, and cancels tasks. At the end it gets every reference that it still holds. An error is
accepted only if a fault, a cancellation or the task's own script explains it.
"""

import random
from collections.abc import Callable
from typing import Any

from tests.sim.process import Program, SimError, SimRef, Wait
from tests.sim.runtime import SimHandle, SimMap, SimRuntime
from tests.sim.scripts import ANY, BOOM, KIND_NAMES, Expected, expected_result, make_script

FAULT_ERRORS = {
    "WorkerCrashedError",
    "ActorDiedError",
    "ActorUnavailableError",
    "OwnerDiedError",
    "ObjectLostError",
    "TaskCancelledError",
}
KINDS = KIND_NAMES
NAMES = ("ann", "bob")


class TrackedRef:
    """A reference and its expected value."""

    def __init__(self, ref: SimRef, expected: Expected) -> None:
        self.ref = ref
        self.expected = expected


class SimDriver(SimRuntime):
    """A driver process that runs a random program."""

    last_wait_s = 1.0
    is_multi_node = False
    """Whether the cluster has other nodes."""
    fault_errors = FAULT_ERRORS

    def __init__(
        self, world: Any, identity: bytes, *, steps: int, crashes: bool, small_store: bool
    ) -> None:
        self.rng = random.Random(world.rng.random())
        self.numbers = [int.from_bytes(identity[-1:], "big") * 100000]
        self.steps = steps
        self.crashes = crashes
        self.small_store = small_store
        self.held: list[TrackedRef] = []
        self.handles: list[tuple[SimHandle, bool]] = []
        """Actor handles, each with a flag for whether its calls may fail."""
        self.maps: list[tuple[SimMap, list[Expected]]] = []
        super().__init__(world, identity)

    def program(self) -> Program:
        actions = self.actions()
        for _ in range(self.steps):
            action = self.rng.choices([do for _w, do in actions], [w for w, _do in actions])[0]
            self.world.log(f"{self.name}: {action.__name__}")
            try:
                yield from action()
            except SimError as error:  # A put into a full store raises in user code.
                if not self.tolerates(error):
                    raise
        self.world.log(f"{self.name}: ends")
        yield from self.ends()
        while self.maps:
            yield from self._get_map()
        while self.held:
            yield from self._check(self.held.pop(0))
        self.handles.clear()
        for _ in range(4):
            self.flush()
            yield Wait(lambda: False, self.last_wait_s)
        self.flush()

    def ends(self) -> Program:
        """Release the resources that other programs may be waiting for."""
        yield Wait(None, 0.0, reads=False)

    def tolerates(self, error: SimError) -> bool:
        """Return whether user code must tolerate this error from any action."""
        if error.kind == "NameTakenError":
            return True
        return self.small_store and error.kind == "ObjectStoreFullError"

    def actions(self) -> list[tuple[int, Callable[[], Program]]]:
        """Return the program's actions with their weights."""
        return [
            (8, self._tasks),
            (4, self._synchronous),
            (8, self._get),
            (6, self._drop),
            (3, self._put),
            (2, self._map),
            (2, self._get_map),
            (2, self._new_actor),
            (6, self._calls),
            (3, self._named),
            (1, self._kill),
            (2, self._cancel),
            (2, self._stream),
            (2, self._pause),
        ]

    # -- submitting ------------------------------------------------------------------------------

    def _script(self, depth: int = 2) -> dict[str, Any]:
        return make_script(
            self.rng, self.numbers, depth, crashes=self.crashes, is_multi_node=self.is_multi_node
        )

    def _sample_refs(self, count: int) -> list[TrackedRef]:
        return self.rng.sample(self.held, min(len(self.held), count))

    def _tasks(self) -> Program:
        rng = self.rng
        kind = rng.choice((*KINDS, "two"))
        for _ in range(rng.choice((1, 2, 5, 12))):
            # A task that holds "disk" must not wait for another that needs it: that deadlocks.
            script = self._script(0 if kind == "disk" else 2)
            script["open"] = script["open"] and kind != "disk"
            arguments = self._sample_refs(rng.choice((0, 0, 1, 2)))
            script["refs"] = [
                (held.ref, held.expected) for held in self._sample_refs(rng.choice((0, 0, 0, 1, 2)))
            ]
            if self.handles and kind != "disk" and rng.random() < 0.1:
                script["actors"] = [rng.choice(self.handles)[0]]
            refs = yield from self.submit(
                kind, script, [held.ref for held in arguments], large=rng.random() < 0.1
            )
            expected = expected_result(script, [held.expected for held in arguments])
            for ref in refs:
                self.held.append(TrackedRef(ref, expected))

    def _synchronous(self) -> Program:
        kind = self.rng.choice(KINDS)
        for _ in range(self.rng.choice((3, 6))):
            script = self._script(0 if kind == "disk" else self.rng.choice((0, 0, 1)))
            (ref,) = yield from self.submit(kind, script)
            yield from self._check(TrackedRef(ref, expected_result(script, [])))
            del ref
        if kind != "disk" and self.session.tasks.leases.held:
            yield from self._window(kind)

    def _window(self, kind: str) -> Program:
        """Keep a sliding window of tasks in flight that seem short enough to be pipelined."""
        in_flight: list[TrackedRef] = []
        for _ in range(self.rng.choice((0, 8))):
            self.task_class(kind).record_duration(self.rng.choice((50, 1000)), 8)
            script = self._script(self.rng.choice((0, 0, 1)))
            (ref,) = yield from self.submit(kind, script)
            self.flush()
            in_flight.append(TrackedRef(ref, expected_result(script, [])))
            if self.rng.random() < 0.1:
                self.cancel(self.rng.choice(in_flight).ref, force=False)
            if len(in_flight) > 3:
                yield from self._check(in_flight.pop(0))
        self.held += in_flight
        yield from self._rounds(kind)

    def _rounds(self, kind: str) -> Program:
        """Submit rounds of tasks that seem short, and wait for each round."""
        for _ in range(self.rng.choice((0, 0, 3))):
            task_class = self.task_class(kind)
            task_class.record_duration(self.rng.choice((50, 400)), 8)
            round_: list[TrackedRef] = []
            for _ in range(self.rng.choice((2, 6))):
                script = self._script(self.rng.choice((0, 0, 1)))
                number = yield from self._submit(task_class, script, [], large=False)
                round_.append(TrackedRef(SimRef(self, number), expected_result(script, [])))
            if self.rng.random() < 0.1:
                self.cancel(self.rng.choice(round_).ref, force=False)
            while round_:
                yield from self._check(round_.pop())

    def _put(self) -> Program:
        inner = self._sample_refs(self.rng.choice((0, 0, 1, 2)))
        expected_values = [held.expected for held in inner]
        value: dict[str, Any] = {"v": self.rng.randint(1, 99), "wants": expected_values}
        ref = yield from self.put(
            value, [held.ref for held in inner], stored=self.rng.random() < 0.5
        )
        self.held.append(TrackedRef(ref, value["v"]))

    def _map(self) -> Program:
        count = self.rng.choice((3, 8, 20))
        scripts = [{**self._script(0), "us": self.rng.choice((0, 10))} for _ in range(count)]
        arguments = {}
        expected_values = []
        for index, script in enumerate(scripts):
            taken: list[Expected] = []
            if self.held and self.rng.random() < 0.05:
                held = self.rng.choice(self.held)
                arguments[index] = held.ref
                taken.append(held.expected)
            expected_values.append(expected_result(script, taken))
        refs = yield from self.submit_map(scripts, arguments)
        for index in self.rng.sample(range(count), self.rng.choice((0, 0, 2))):
            self.held.append(TrackedRef(refs.ref(index), expected_values[index]))
        if self.rng.random() < 0.8:
            self.maps.append((refs, expected_values))
        yield Wait(None, 0.0, reads=False)

    def _get_map(self) -> Program:
        if not self.maps:
            return
        refs, expected_values = self.maps.pop(self.rng.randrange(len(self.maps)))
        values = yield from self.get_map(refs)
        for value, expected in zip(values, expected_values, strict=True):
            try:
                result = value
                if isinstance(value, int):
                    while not self.ready(value):
                        yield from self.await_keys([value])
                    result = self.value(self.object_id(value), value, self.results[value])
            except SimError as error:
                self._check_error(error, expected)
            else:
                self._compare(result, expected)

    def _stream(self) -> Program:
        script = {**self._script(0), "items": self.rng.randint(0, 6), "crash": 0}
        expected = expected_result(script, [])
        items = yield from self.submit_stream(script)
        taken = 0
        try:
            for _ in range(self.rng.choice((0, 3, 100))):
                ref = yield from self.next_item(items)
                if ref is None:
                    assert taken == script["items"], f"got {taken} of {script['items']} items"
                    break
                taken += 1
                self.held.append(TrackedRef(ref, expected))
        except SimError as error:
            self._check_error(error, expected if script["items"] else script["v"])

    # -- checking results ------------------------------------------------------------------------

    def _check(self, held: TrackedRef) -> Program:
        try:
            value = yield from self.get(held.ref)
        except SimError as error:
            self._check_error(error, held.expected, held.ref)
            return
        self._compare(value, held.expected)
        for ref, expected in value.get("refs", ()):
            if self.rng.random() < 0.5:
                self.held.append(TrackedRef(ref, expected))

    def _check_error(self, error: SimError, expected: Expected, ref: SimRef | None = None) -> None:
        if expected in (ANY, error.kind):
            return
        if self.world.had_faults and error.kind in self.fault_errors:
            return
        if self.small_store and error.kind == "ObjectStoreFullError":
            return
        what = "a map's item" if ref is None else self.world.name(ref.id)
        raise AssertionError(f"{self.name} got {error.kind} for {what}, expected {expected}")

    def _compare(self, value: dict[str, Any], expected: Expected) -> None:
        assert expected == ANY or value["v"] == expected, f"{self.name} got {value}, not {expected}"

    def _get(self) -> Program:
        for held in self._sample_refs(self.rng.choice((1, 3))):
            yield from self._check(held)

    def _drop(self) -> Program:
        for held in self._sample_refs(self.rng.choice((1, 4))):
            self.held.remove(held)
        if self.maps and self.rng.random() < 0.2:
            self.maps.pop()
        if self.handles and self.rng.random() < 0.3:
            self.handles.pop(self.rng.randrange(len(self.handles)))
        yield Wait(None, 0.0, reads=False)

    def _pause(self) -> Program:
        yield from self.sleep(self.rng.choice((0.0001, 0.005, 0.3)))

    def _cancel(self) -> Program:
        for held in self._sample_refs(1):
            self.cancel(held.ref, force=self.rng.random() < 0.3)
        yield Wait(None, 0.0, reads=False)

    # -- actors --------------------------------------------------------------------------------

    def _new_actor(self) -> Program:
        rng = self.rng
        script = {**self._script(rng.choice((0, 1))), "crash": 0}
        arguments = self._sample_refs(rng.choice((0, 0, 1)))
        options = self.actor_options()
        handle = yield from self.create_actor(script, [held.ref for held in arguments], options)
        expected = expected_result(script, [held.expected for held in arguments])
        self.handles.append((handle, isinstance(expected, str)))

    def actor_options(self) -> dict[str, Any]:
        """Return the options of a new actor."""
        rng = self.rng
        resources = rng.choice(({}, {}, {"seat": 1}))
        options = {
            "restarts": rng.choice((0, 1, -1)),
            "resources": resources,
            "placement": {"CPU": 10000, **resources},
            "isolation": rng.choice(("process", "process", "shared")),
        }
        if options["isolation"] == "shared":
            options["placement"] = resources
        return options

    def _named(self) -> Program:
        """Get or create named actors. Any process with a handle may kill them at any time."""
        for _ in range(self.rng.choice((0, 0, 1, 3))):
            yield from self._get_and_drop()
        yield from self._get_or_create()

    def _get_and_drop(self) -> Program:
        """Drop what may be an actor's last handle, to race its exit with the next lookup."""
        yield from self._get_or_create()
        handle, _fails = self.handles.pop()
        (ref,) = yield from self.call_actor(handle, {**self._script(0), "crash": 0}, [])
        yield from self._check(TrackedRef(ref, ANY))
        if self.rng.random() < 0.2:
            yield from self._end_actor(handle, no_restart=True)
        del handle, ref
        self.flush()
        yield from self.sleep(self.rng.choice((0.0, 0.0002, 0.0005, 0.002)))

    def _get_or_create(self) -> Program:
        """Look up an actor by name, or create it."""
        name = self.rng.choice(NAMES)
        handle = yield from self.named(name)
        if handle is None:
            script = {**self._script(0), "crash": 0}
            handle = yield from self.create_actor(
                script, [], {**self.actor_options(), "name": name}
            )
        else:
            self.world.placement_oracle.actor_found(handle.route.actor)
        self.handles.append((handle, True))

    def _calls(self) -> Program:
        if not self.handles:
            return
        handle, fails = self.rng.choice(self.handles)
        retries = self.rng.choice((0, 0, 2, -1))
        for _ in range(self.rng.choice((1, 4, 10))):
            script = self._script(self.rng.choice((0, 0, 1)))
            arguments = self._sample_refs(self.rng.choice((0, 0, 0, 1)))
            refs = yield from self.call_actor(
                handle,
                script,
                [held.ref for held in arguments],
                retries=retries,
                returns=self.rng.choice((1, 1, 2)),
            )
            expected: Expected = expected_result(script, [held.expected for held in arguments])
            for ref in refs:
                self.held.append(TrackedRef(ref, ANY if fails else expected))

    def _kill(self) -> Program:
        if self.handles:
            handle, _fails = self.rng.choice(self.handles)
            yield from self._end_actor(handle, no_restart=self.rng.random() < 0.7)
        yield Wait(None, 0.0, reads=False)

    def _end_actor(self, handle: SimHandle, *, no_restart: bool) -> Program:
        self.world.had_faults = True
        self.world.placement_oracle.actor_killed(handle.route.actor)
        yield from self.kill_actor(handle.route.actor, no_restart=no_restart)
        if no_restart:
            self.world.placement_oracle.check_name_released(handle.route.actor)


__all__ = ["BOOM", "SimDriver"]
