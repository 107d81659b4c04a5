"""Walks the wait-for graph for `why`, from a waiting item to the items that it waits for.

The node that owns an item explains it and names the next ones. An edge back to an ancestor is a
cycle, and is reported as a deadlock. The walk explains each item once, and stops after steps_max
steps. The caller handles timeouts by calling failed().

A cycle alone proves nothing if an item needs only one of several others. DeadlockSearch therefore
walks the exact edges, and decides by graph reduction in the AND-OR model.
"""

from typing import Any, NamedTuple

from msgspec import Struct, field

from zray.protocol.ids import NodeId

_NEEDS_ALL_NEXT = (
    "PENDING_ARGS_AVAIL",
    "SUBMITTED_TO_WORKER",
    "RUNNING",
    "ASKED",
    "WAITS_FOR_ACTOR",
    "DEPENDENCIES_UNREADY",
)
"""The states in which an item cannot go on before all its next steps."""


class WaitTarget(Struct, frozen=True):
    """An item to explain.

    Args:
        node: the node that can explain it.
        target_id: an object, task, call or actor (16 bytes), or a process (8 bytes).
        about: for a process, the task, call or actor of interest in it, or b"" for all.
    """

    node: NodeId
    target_id: bytes
    about: bytes = b""


class Explanation(NamedTuple):
    """A node's reply about one item."""

    row: dict[str, Any]
    next_steps: list[WaitTarget]
    options: list[list[WaitTarget]]
    """The item can go on if all targets of one option can. Only a worker's row has these."""


class ExplainStep(Struct, frozen=True):
    """Ask a node for the explanation of a step."""

    step: int
    target: WaitTarget


class _Step(Struct):
    target: WaitTarget
    parent: int
    depth: int
    explanation: dict[str, Any] | None = None
    children: list[int] = field(default_factory=list)


class WaitGraphWalk:
    """The state of one `why` query.

    Args:
        steps_max: the maximum number of explanations to request.
    """

    def __init__(self, target: WaitTarget, *, steps_max: int) -> None:
        self.commands: list[ExplainStep] = []
        self._steps_max = steps_max
        self._steps: list[_Step] = []
        self._seen: dict[tuple[bytes, bytes], int] = {}
        self._open = 0
        self._requested = 0
        self._add(target, -1)

    @property
    def is_complete(self) -> bool:
        """Return whether no explanation is outstanding."""
        return self._open == 0

    def explained(
        self, number: int, explanation: dict[str, Any], next_steps: list[WaitTarget]
    ) -> None:
        """Record the explanation of a step, and add the items that it waits for."""
        step = self._steps[number]
        if step.explanation is not None:
            return
        step.explanation = explanation
        self._open -= 1
        for target in next_steps:
            self._add(target, number)

    def failed(self, number: int, reason: str) -> None:
        """Record that a step could not be explained."""
        self.explained(number, {"state": "UNEXPLAINED", "text": reason}, [])

    def _add(self, target: WaitTarget, parent: int) -> None:
        depth = self._steps[parent].depth + 1 if parent >= 0 else 0
        step = _Step(target, parent, depth)
        number = len(self._steps)
        before = self._seen.get((target.target_id, target.about))
        if before is not None:
            step.explanation = self._revisit(before, parent)
        elif self._requested >= self._steps_max:
            step.explanation = {
                "state": "CUT",
                "text": "the step limit was reached: ask about this one to see more",
            }
        else:
            self._seen[target.target_id, target.about] = number
            self._requested += 1
            self._open += 1
            self.commands.append(ExplainStep(number, target))
        self._steps.append(step)
        if parent >= 0:
            self._steps[parent].children.append(number)

    def _revisit(self, before: int, parent: int) -> dict[str, Any]:
        above = parent
        while above >= 0:
            if above == before:
                text = "a deadlock: this is the same item as above, so none of them can continue"
                return {"state": "DEADLOCK", "text": text}
            above = self._steps[above].parent
        return {"state": "SEEN", "text": "see above"}

    def result(self) -> list[dict[str, Any]]:
        """Return the steps in depth-first order, each with its depth."""
        rows: list[dict[str, Any]] = []
        waiting = [0]
        while waiting:
            step = self._steps[waiting.pop()]
            rows.append(
                {
                    "depth": step.depth,
                    "id": step.target.target_id.hex(),
                    "node_id": step.target.node.hex(),
                    **(step.explanation or {"state": "UNEXPLAINED", "text": "no node has replied"}),
                }
            )
            waiting.extend(reversed(step.children))
        return rows

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        assert self._open == sum(step.explanation is None for step in self._steps)
        assert self._requested <= self._steps_max
        for number, step in enumerate(self._steps):
            assert step.parent < number
            assert all(self._steps[child].parent == number for child in step.children)


class DeadlockSearch:
    """A depth-first walk that ends as soon as it knows whether its first item can go on."""

    def __init__(self, root: WaitTarget, *, steps_max: int) -> None:
        self._root, self._steps_max, self._stack = root, steps_max, [root]
        self._known: dict[WaitTarget, Explanation] = {}
        self._stuck: set[WaitTarget] = set()

    def next_target(self) -> WaitTarget | None:
        """Return the next item to explain, or None at the end."""
        while self._stack and len(self._known) < self._steps_max:
            if (target := self._stack.pop()) not in self._known:
                return target
        return None

    def explained(self, target: WaitTarget, explanation: Explanation) -> None:
        row, next_steps, options = explanation
        options = options or [next_steps if row["state"] in _NEEDS_ALL_NEXT else []]
        self._known[target] = explanation._replace(options=options)
        targets = [each for option in options for each in option]
        unknown = [each for each in targets if each not in self._known]
        self._stack += reversed(unknown)
        if unknown and len(unknown) == len(targets):
            return  # Only the end of a path, or an edge to a known item, can decide anything.
        self._stuck = self._reduce(set())
        if self._root in self._stuck or self._root not in self._reduce({*self._stack}):
            self._stack.clear()

    def _reduce(self, assumed: set[WaitTarget]) -> set[WaitTarget]:
        """Return the items that cannot go on, if all unexplained ones but the `assumed` can."""
        stuck, count = {*self._known, *assumed}, 0
        while count != len(stuck):
            count = len(stuck)
            for target, explanation in reversed(self._known.items()):
                if any(map(stuck.isdisjoint, explanation.options)):
                    stuck.discard(target)
        return stuck

    @property
    def deadlocked(self) -> set[WaitTarget]:
        """The items that can never go on. The set is empty unless the first item is one of them."""
        return self._stuck if self._root in self._stuck else set()

    def result(self, steps_max: int) -> list[dict[str, Any]]:
        """Return the steps of `why` along one cycle of the deadlock."""
        walk = WaitGraphWalk(self._root, steps_max=steps_max)
        while walk.commands:
            command = walk.commands.pop()
            row, _next_steps, options = self._known[command.target]
            walk.explained(
                command.step, row, [each for each in options[0] if each in self._stuck][:1]
            )
        return walk.result()
