"""A simulated driver that checks the recovery of journaled actors.

The driver creates actors on local and remote nodes. It calls them directly and from tasks, which
crash and repeat their calls when retried. Each call appends a row and returns its position, which
reply_oracle.py checks. An error is accepted only if a node fault has lost the journal or a reply.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Container
from typing import TYPE_CHECKING, Any

from tests.sim.driver import Held
from tests.sim.journaled import add_reply, call_rows
from tests.sim.nested_driver import may_be_lost
from tests.sim.nodes_driver import NodesDriver
from tests.sim.process import Program, SimError, SimRef
from tests.sim.runtime import SimHandle
from tests.sim.scripts import want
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
        luck: a separate RNG, so that this driver does not change the seed's other programs.
        members: the node ids.
    """

    def __init__(
        self, world: NodesWorld, identity: bytes, luck: random.Random, members: list[bytes]
    ) -> None:
        self.luck = luck
        self.logs: list[SimHandle] = []
        self.called: list[tuple[SimHandle, int, SimRef]] = []
        """The calls whose replies are not checked yet."""
        self.tasks: list[tuple[bytes, Held]] = []
        """The submitted tasks, each with the actor that it calls."""
        self.survives: dict[bytes, bool] = {}
        """By actor, whether its journal is replicated to its owner node."""
        super().__init__(world, identity, steps=0, crashes=False, members=members, early=False)
        self.rng = luck
        self.inbox = _Inbox(world.nodes)
        self.numbers = [FIRST_SCRIPT + 10000 * identity[-1]]
        self.counts: dict[bytes, int] = {}

    def program(self) -> Program:
        luck = self.luck
        for _ in range(luck.randint(1, ACTORS_MAX)):
            yield from self._new_log()
        steps = (self._append, self._append, self._ask, self._task, self._task, self._pause)
        for _ in range(luck.choice((4, 8, 16))):
            yield from luck.choice(steps)()
        yield from self._ask(all_of_them=True)
        while self.tasks:
            actor, held = self.tasks.pop(0)
            try:
                self._compare((yield from self.get(held.ref)), held.wanted)
            except SimError as error:
                self._judge_loss(error, actor)
        self.logs.clear()
        for _ in range(4):
            self.flush()
            yield from self.wait_until(lambda: False, 0.1)
        self.flush()

    def crash(self, reason: str) -> None:
        self.world.ledger.over.update(self.survives)
        super().crash(reason)

    def _new_log(self) -> Program:
        """Create an actor, either from this process or from a task on any node."""
        options = self._options()
        if self._is_made_elsewhere():
            script = {**self._script(0), "out": "plain", "open": False, "crash": 0}
            kind = f"again:{self.luck.choice(self.members).hex()}"
            (ref,) = yield from self.submit(kind, {**script, "makes": options})
            value = yield from self.get(ref)
            ((found, _wanted),) = value["refs"]
            handle = self.handle(found.id)
        else:
            handle = yield from self.create_actor(self._script(0), [], options)
        handle.route.is_journaled = True
        self.survives[handle.route.actor] = options["survives"] == "node"
        self.logs.append(handle)

    def _is_made_elsewhere(self) -> bool:
        return self.far and self.luck.random() < 0.3

    def _options(self) -> dict[str, Any]:
        luck = self.luck
        place = ["DEFAULT", luck.choice(self.members), True, {}]
        if luck.random() < 0.5:  # A soft label: the head is the fallback.
            place = ["DEFAULT", b"", False, {}, None, {"side": "right"}]
        survives = luck.random() < 0.6
        recovery = luck.choice(("replay", "replay", "state"))
        every = luck.choice((None, None, 1, 3, 10))
        return {
            "recovery": recovery,
            "survives": "node" if survives else "process",
            # With "state", the calls since the last checkpoint could be lost.
            "checkpoint_every": every if recovery == "replay" else None,
            "restarts": -1,
            "where": place if len(self.members) > 1 else None,
            "concurrency": 1,
            "groups": {},
            "async": False,
            "writable": False,
        }

    def _append(self) -> Program:
        """Submit calls that append rows, without waiting for them."""
        handle = self.luck.choice(self.logs)
        for _ in range(self.luck.choice((1, 3, 10, 40))):
            number = self.counts[handle.route.actor] = self.counts.get(handle.route.actor, 0) + 1
            its = (1, (self.name, number), {}, -1, handle)
            ref = SimRef(self, call_rows(self, handle.route, "append", *its))
            self.called.append((handle, number, ref))
            self.submitted()
            if self.luck.random() < 0.1:
                yield from self.sleep(self.luck.choice((0.0001, 0.001, 0.01)))

    def _ask(self, *, all_of_them: bool = False) -> Program:
        count = len(self.called) if all_of_them else self.luck.randint(0, len(self.called))
        for _ in range(count):
            handle, number, ref = self.called.pop(0)
            try:
                yield from add_reply(self, handle, (self.name, number, ref))
            except SimError as error:
                self._judge_loss(error, handle.route.actor)

    def _judge_loss(self, error: SimError, actor: bytes) -> None:
        losses = self.world.losses
        if error.kind == "ActorUnavailableError" and losses is not None and losses.exposed:
            return  # The reply was lost, and too many later ones have evicted it.
        lost = set() if losses is None else losses.touched | losses.left
        hosts = self.world.witness.hosts_of(actor)
        if self.survives[actor]:
            is_lost = node_of(actor) in lost and may_be_lost(self.world, node_of(actor))
        else:
            is_lost = bool((hosts | {node_of(actor)}) & lost)
        assert is_lost, f"{self.name} got {error.kind} of {self.world.name(actor)}"
        assert error.kind in ("ReplayError", "ActorDiedError"), f"{self.name} got {error.kind}"

    def _task(self) -> Program:
        """Submit a task that appends rows. It may crash afterwards and be retried."""
        luck = self.luck
        script = {
            **self._script(0),
            "out": "plain",
            "open": False,
            "crash": 0,
            "actors": [luck.choice(self.logs)],
            "rows": luck.choice((1, 2, 5)),
            "waits": luck.random() < 0.5,
            "falls": luck.choice((0, 0, 1, 2)),
        }
        kind = "ever" if len(self.members) == 1 else f"again:{luck.choice(self.members).hex()}"
        (ref,) = yield from self.submit(kind, script)
        self.tasks.append((script["actors"][0].route.actor, Held(ref, want(script, []))))
