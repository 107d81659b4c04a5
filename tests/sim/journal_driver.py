"""A simulated driver that checks the recovery of journaled actors.

The driver creates actors on local and remote nodes. It calls them directly and from tasks, which
crash and repeat their calls when retried. Each call appends a row and returns its position, which
reply_oracle.py checks. An error is accepted only if a node fault has lost the journal or a reply.
"""

import random
from collections import deque
from collections.abc import Container
from typing import TYPE_CHECKING, Any

from tests.sim.driver import TrackedRef
from tests.sim.journaled import add_reply, call_rows
from tests.sim.nested_driver import may_be_lost
from tests.sim.nodes_driver import NodesDriver
from tests.sim.process import Program, SimError, SimRef
from tests.sim.runtime import SimHandle
from tests.sim.scripts import expected_result
from tests.sim.world import Envelope
from zray.protocol.ids import node_of

if TYPE_CHECKING:
    from tests.sim.member import NodesWorld

ACTORS_MAX = 3
FIRST_SCRIPT = 7_000_000
"""The first script id of this driver, which keeps its ids apart from those of other drivers."""


class _Inbox(deque[Envelope]):
    """An inbox that prefers process messages to node messages, like zray/net/direct_transport.py.

    The other simulated programs read in arrival order. That is the harsher case: a task may be
    retried although its result is already in the inbox.
    """

    def __init__(self, nodes: Container[bytes]) -> None:
        super().__init__()
        self._nodes = nodes

    def popleft(self) -> Envelope:
        for at, envelope in enumerate(self):
            if envelope.sender not in self._nodes:
                del self[at]
                return envelope
        return super().popleft()


class JournalDriver(NodesDriver):
    """Creates journaled actors, and calls them directly and from tasks.

    Args:
        world: the simulated world.
        identity: the process id.
        rng: a separate RNG, so that this driver does not change the seed's other programs.
        members: the node ids.
    """

    def __init__(
        self, world: NodesWorld, identity: bytes, rng: random.Random, members: list[bytes]
    ) -> None:
        self.logs: list[SimHandle] = []
        self.called: list[tuple[SimHandle, int, SimRef]] = []
        """The calls whose replies are not checked yet."""
        self.tasks: list[tuple[bytes, TrackedRef]] = []
        """The submitted tasks, each with the actor that it calls."""
        self.survives: dict[bytes, bool] = {}
        """By actor, whether its journal is replicated to its owner node."""
        super().__init__(world, identity, steps=0, crashes=False, members=members, early=False)
        self.rng = rng
        self.inbox = _Inbox(world.nodes)
        self.numbers = [FIRST_SCRIPT + 10000 * identity[-1]]
        self.counts: dict[bytes, int] = {}

    def program(self) -> Program:
        rng = self.rng
        for _ in range(rng.randint(1, ACTORS_MAX)):
            yield from self._new_log()
        steps = (
            self._append,
            self._append,
            self._check_replies,
            self._task,
            self._task,
            self._pause,
        )
        for _ in range(rng.choice((4, 8, 16))):
            yield from rng.choice(steps)()
        yield from self._check_replies(drain=True)
        while self.tasks:
            actor, held = self.tasks.pop(0)
            try:
                self._compare((yield from self.get(held.ref)), held.expected)
            except SimError as error:
                self._check_loss(error, actor)
        self.logs.clear()
        for _ in range(4):
            self.flush()
            yield from self.wait_until(lambda: False, 0.1)
        self.flush()

    def crash(self, reason: str) -> None:
        self.world.reply_oracle.over.update(self.survives)
        super().crash(reason)

    def _new_log(self) -> Program:
        """Create an actor, either from this process or from a task on any node."""
        options = self._options()
        if self._is_created_remotely():
            script = {**self._script(0), "out": "plain", "open": False, "crash": 0}
            kind = f"again:{self.rng.choice(self.members).hex()}"
            (ref,) = yield from self.submit(kind, {**script, "makes": options})
            value = yield from self.get(ref)
            ((result, _expected),) = value["refs"]
            handle = self.handle(result.id)
        else:
            handle = yield from self.create_actor(self._script(0), [], options)
        handle.route.is_journaled = True
        self.survives[handle.route.actor] = options["survives"] == "node"
        self.logs.append(handle)

    def _is_created_remotely(self) -> bool:
        return self.is_multi_node and self.rng.random() < 0.3

    def _options(self) -> dict[str, Any]:
        rng = self.rng
        place = ["DEFAULT", rng.choice(self.members), True, {}]
        if rng.random() < 0.5:  # A soft label: the head is the fallback.
            place = ["DEFAULT", b"", False, {}, None, {"side": "right"}]
        survives = rng.random() < 0.6
        recovery = rng.choice(("replay", "replay", "state"))
        every = rng.choice((None, None, 1, 3, 10))
        return {
            "recovery": recovery,
            "survives": "node" if survives else "process",
            # With "state", the calls since the last checkpoint could be lost.
            "checkpoint_every": every if recovery == "replay" else None,
            "restarts": -1,
            "where": place if len(self.members) > 1 else None,
            "writable": False,
        }

    def _append(self) -> Program:
        """Submit calls that append rows, without waiting for them."""
        handle = self.rng.choice(self.logs)
        for _ in range(self.rng.choice((1, 3, 10, 40))):
            number = self.counts[handle.route.actor] = self.counts.get(handle.route.actor, 0) + 1
            fields = (1, (self.name, number), {}, -1, handle)
            ref = SimRef(self, call_rows(self, handle.route, "append", *fields))
            self.called.append((handle, number, ref))
            self.submitted()
            if self.rng.random() < 0.1:
                yield from self.sleep(self.rng.choice((0.0001, 0.001, 0.01)))

    def _check_replies(self, *, drain: bool = False) -> Program:
        count = len(self.called) if drain else self.rng.randint(0, len(self.called))
        for _ in range(count):
            handle, number, ref = self.called.pop(0)
            try:
                yield from add_reply(self, handle, (self.name, number, ref))
            except SimError as error:
                self._check_loss(error, handle.route.actor)

    def _check_loss(self, error: SimError, actor: bytes) -> None:
        loss_oracle = self.world.loss_oracle
        if (
            error.kind == "ActorUnavailableError"
            and loss_oracle is not None
            and loss_oracle.exposed
        ):
            return  # The reply was lost, and too many later ones have evicted it.
        lost = set() if loss_oracle is None else loss_oracle.affected | loss_oracle.left
        hosts = self.world.placement_oracle.executing_nodes(actor)
        if self.survives[actor]:
            is_lost = node_of(actor) in lost and may_be_lost(self.world, node_of(actor))
        else:
            is_lost = bool((hosts | {node_of(actor)}) & lost)
        assert is_lost, f"{self.name} got {error.kind} for {self.world.name(actor)}"
        assert error.kind in ("ReplayError", "ActorDiedError"), f"{self.name} got {error.kind}"

    def _task(self) -> Program:
        """Submit a task that appends rows. It may crash afterwards and be retried."""
        rng = self.rng
        script = {
            **self._script(0),
            "out": "plain",
            "open": False,
            "crash": 0,
            "actors": [rng.choice(self.logs)],
            "rows": rng.choice((1, 2, 5)),
            "waits": rng.random() < 0.5,
            "falls": rng.choice((0, 0, 1, 2)),
        }
        kind = "ever" if len(self.members) == 1 else f"again:{rng.choice(self.members).hex()}"
        (ref,) = yield from self.submit(kind, script)
        self.tasks.append(
            (script["actors"][0].route.actor, TrackedRef(ref, expected_result(script, [])))
        )
