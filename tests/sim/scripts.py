"""Scripts: the bodies of simulated tasks and actor methods, and their expected results.

A script is a dict that is passed as an argument. It specifies how long the task runs, which tasks
it submits and awaits, and what it returns. expected_result() computes the expected result, so every
get can be checked. A running script draws no random numbers, so a retry behaves like the first
attempt.
"""

import random
from typing import TYPE_CHECKING, Any

from tests.sim.process import Program, SimError, SimRef, Wait

if TYPE_CHECKING:
    from tests.sim.runtime import SimRuntime
    from zray.actors.actor_call import ActorCall

Expected = int | str
BOOM = "boom"
ANY = "any"


def make_script(
    rng: random.Random,
    numbers: list[int],
    depth: int,
    *,
    crashes: bool,
    is_multi_node: bool = False,
) -> dict[str, Any]:
    """Return a random script. ``numbers`` is the id counter."""
    numbers[0] += 1
    outs, weights = (
        (CLUSTER_OUTPUTS, (8, 4, 3, 1, 3, 3, 3)) if is_multi_node else (OUTPUTS, (10, 4, 3, 1))
    )
    out = rng.choices(outs, weights)[0]
    children = rng.choice((0, 0, 1, 2)) if depth > 0 else 0
    kinds = CHILD_KINDS
    if is_multi_node:
        # Only leaf tasks may take "side": a parent that held it could deadlock with its children.
        kinds = (*CHILD_KINDS, "spread", *(("side",) if depth == 1 else ()))
    return {
        "id": numbers[0],
        "v": rng.randint(1, 1000),
        "out": out,
        "us": rng.choice((0, 0, 20, 300, 3000, 20000)),
        "spawn": [
            make_script(rng, numbers, depth - 1, crashes=crashes, is_multi_node=is_multi_node)
            for _ in range(children)
        ],
        # Children never take "disk", which their parent may hold while it waits for them.
        "kinds": [rng.choice(kinds) for _ in range(children)],
        "get": rng.random() < 0.7,
        "open": rng.random() < 0.6,
        "crash": rng.choice((1, 1, 2, 5)) if crashes and rng.random() < 0.08 else 0,
        "refs": [],
        "actors": [],
        "items": 0,
    }


KINDS: dict[str, tuple[dict[str, int], int, int]] = {
    "plain": ({"CPU": 10000}, 1, 3),
    "half": ({"CPU": 5000}, 1, 3),
    "free": ({}, 1, 3),
    "disk": ({"CPU": 10000, "disk": 10000}, 1, 3),
    "two": ({"CPU": 10000}, 2, 3),
    "once": ({"CPU": 10000}, 1, 0),
    "ever": ({"CPU": 10000}, 1, -1),
    "pure": ({"CPU": 10000}, 1, 3),
    "stream": ({"CPU": 10000}, -1, 3),
    "spread": ({"CPU": 10000}, 1, 3),
    "left": ({"CPU": 10000}, 1, 3),
    "side": ({"side": 10000}, 1, 3),
    "on": ({"CPU": 10000}, 1, 3),
    "near": ({"CPU": 10000}, 1, 3),
    "again": ({"CPU": 10000}, 1, -1),
    "in": ({"berth": 10000}, 1, 3),
}
"""The (resources, returns, max_retries) of each kind of task."""

OUTPUTS = ("plain", "stored", "refs", BOOM)
CLUSTER_OUTPUTS = (*OUTPUTS, "pass", "put", "put stored")
"""In a cluster, a script may also return its references, directly or nested in a new object."""

STRATEGIES: dict[str, list[Any]] = {
    "spread": ["SPREAD", b"", False, {}],
    "left": ["DEFAULT", b"", False, {"side": "left"}],
}
"""The scheduling strategies of the kinds that have one."""


def kind_of(name: str) -> tuple[dict[str, int], int, int, list[Any] | None]:
    """Return the (resources, returns, max_retries, where) of a kind.

    "on:NODE" has hard node affinity, "near:NODE" and "again:NODE" have soft affinity, and
    "in:GROUP:BUNDLE" runs in a placement group.
    """
    kind, _colon, place = name.partition(":")
    where = STRATEGIES.get(kind)
    if kind == "in":
        where = in_group(*place.split(":"))
    elif place:
        where = ["DEFAULT", bytes.fromhex(place), kind != "on", {}]
    return *KINDS[kind], where


def in_group(group: str, bundle: str) -> list[Any]:
    """Return the scheduling strategy for a bundle of a placement group; -1 means any bundle."""
    return ["DEFAULT", b"", False, {}, [bytes.fromhex(group), int(bundle), False], {}]


PURE = "pure"
"""The kind whose stragglers get a speculative attempt."""
CHILD_KINDS = ("plain", "plain", "half", "free", "once", "ever", PURE)
KIND_NAMES = (*CHILD_KINDS, "disk")


def expected_result(script: dict[str, Any], arguments: list[Expected]) -> Expected:
    """Return the script's expected value, or the name of its expected error."""
    if any(isinstance(argument, str) for argument in arguments):
        return _error(arguments)
    total: int = script["v"] + sum(int(argument) for argument in arguments)
    if script["open"]:
        inner: list[Expected] = [expected for _ref, expected in script["refs"]]
        if any(isinstance(expected, str) for expected in inner):
            return _error(inner)
        total += sum(int(expected) for expected in inner)
    if script["get"]:
        got = [expected_result(child, []) for child in script["spawn"]]
        if any(isinstance(value, str) for value in got):
            return _error(got)
        total += sum(int(value) for value in got)
    return BOOM if script["out"] == BOOM else total


def _error(expected: list[Expected]) -> str:
    return ANY if ANY in expected else BOOM


class CallOrderOracle:
    """Asserts that an incarnation runs each caller's calls at most once and in submission order."""

    def __init__(self) -> None:
        self.last: dict[tuple[bytes, int, bytes], int] = {}

    def called(self, call: ActorCall, incarnation: int) -> None:
        """Check a call that starts."""
        key = (call.actor, incarnation, call.client)
        assert call.number > self.last.get(key, 0), (
            f"call {call.number} of {call.client!r} ran after {self.last[key]}"
        )
        self.last[key] = call.number


class Scripts:
    """Runs scripts in one worker."""

    def __init__(self, worker: SimRuntime) -> None:
        self.worker = worker
        self.order = CallOrderOracle()
        self.slowness = 1
        """The factor by which the next script runs slower than normal."""

    def run(
        self, script: dict[str, Any], arguments: list[Any], kept: list[Any] | None = None
    ) -> Program:
        """Run a script, and return its value or raise SimError.

        Args:
            script: the body of the task or call.
            arguments: the values of its arguments.
            kept: for an actor call, the references that the actor stores between calls.
        """
        worker = self.worker
        if script["us"]:
            yield Wait(None, script["us"] / 1e6 * self.slowness, reads=False)
        self._crash(script)
        total = script["v"] + sum(argument["v"] for argument in arguments)
        spawned: list[tuple[SimRef, Expected]] = []
        for child, kind in zip(script["spawn"], script["kinds"], strict=True):
            ref = (yield from worker.submit(kind, child))[0]
            spawned.append((ref, expected_result(child, [])))
        for actor in script["actors"]:
            handle = worker.handle(actor)
            if script.get("rows"):
                yield from worker.add_rows(handle, script)
                continue
            child = {
                **script,
                "spawn": [],
                "kinds": [],
                "actors": [],
                "refs": [],
                "out": "plain",
                "crash": 0,
            }
            for _ in range(2):
                (ref,) = yield from worker.call_actor(handle, child, [])
                yield from self._tolerant(ref)
                del ref
        if script["open"]:
            for ref, _expected in script["refs"]:
                total += (yield from worker.get(ref))["v"]
        if script["get"]:
            for ref, _expected in spawned:
                total += (yield from worker.get(ref))["v"]
        if script["out"] == BOOM:
            raise SimError(BOOM)
        refs = spawned if script["out"] == "refs" else []
        if kept is not None and script.get("keep"):
            refs = [*refs, *kept]
            kept[:] = script["refs"]
        elif script["out"] == "pass":
            refs = script["refs"]
        elif script["out"].startswith("put"):
            inner = script["refs"]
            value = {"v": total, "wants": [expected for _ref, expected in inner]}
            stored = script["out"] == "put stored"
            ref = yield from worker.put(value, [each for each, _expected in inner], stored=stored)
            refs = [(ref, total)]
        if script.get("makes"):
            handle = yield from worker.create_actor(script, [], script["makes"])
            refs = [(handle.ref, ANY)]
        return {"v": total, "refs": refs, "stored": script["out"] == "stored"}

    def _tolerant(self, ref: SimRef) -> Program:
        """Get a call's result, and tolerate the death of the actor, which others may kill."""
        try:
            yield from self.worker.get(ref)
        except SimError as error:
            if error.kind not in ("ActorDiedError", "ActorUnavailableError", BOOM):
                raise

    def _crash(self, script: dict[str, Any]) -> None:
        attempts = self.worker.world.attempts
        if script["crash"] > attempts.get(script["id"], 0):
            attempts[script["id"]] = attempts.get(script["id"], 0) + 1
            self.worker.crash_from_within(f"script {script['id']}")
