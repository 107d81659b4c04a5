"""A simulated driver whose actors have journals.

What    Makes actors that are to come back as they were, here and on other nodes, and has them
        called by itself and by tasks, which run again and say the same. Each answer is where the
        row of its call lies (reply_oracle.py).
Never   accepts an error but of an actor whose journal is lost with a node.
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
"""Its tasks are known by these numbers, and have none of others."""


class _Inbox(deque[Envelope]):
    """Reads what processes have sent before what the node says, as zray/net/direct_transport.py
    does.

    Other programs read as it comes, which is harder on them: their tasks run again although a
    result is here.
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
    """One such driver.

    Args:
        world: that it is in.
        identity: its id.
        luck: what it does: other programs of the seed do what they do without it.
        members: ids of the nodes.
    """

    def __init__(
        self, world: NodesWorld, identity: bytes, luck: random.Random, members: list[bytes]
    ) -> None:
        self.luck = luck
        self.logs: list[SimHandle] = []
        self.called: list[tuple[SimHandle, int, SimRef]] = []
        """Calls whose replies it has not looked at."""
        self.tasks: list[tuple[bytes, Held]] = []
        """With the actor that each of them calls."""
        self.survives: dict[bytes, bool] = {}
        """By actor, whether its journal has a copy at home."""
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
        """Make an actor, whose home is this node, or have a task make one elsewhere."""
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
        if luck.random() < 0.5:  # With the head where no other node is left.
            place = ["DEFAULT", b"", False, {}, None, {"side": "right"}]
        survives = luck.random() < 0.6
        recovery = luck.choice(("replay", "replay", "state"))
        every = luck.choice((None, None, 1, 3, 10))
        return {
            "recovery": recovery,
            "survives": "node" if survives else "process",
            # With "state" the calls between two checkpoints may be lost.
            "checkpoint_every": every if recovery == "replay" else None,
            "restarts": -1,
            "where": place if len(self.members) > 1 else None,
            "concurrency": 1,
            "groups": {},
            "async": False,
            "writable": False,
        }

    def _append(self) -> Program:
        """Add rows, and wait for none of them."""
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
            return  # Its reply was lost on its way, and many others after it were not.
        lost = set() if losses is None else losses.touched | losses.left
        hosts = self.world.witness.hosts_of(actor)
        if self.survives[actor]:
            is_lost = node_of(actor) in lost and may_be_lost(self.world, node_of(actor))
        else:
            is_lost = bool((hosts | {node_of(actor)}) & lost)
        assert is_lost, f"{self.name} got {error.kind} of {self.world.name(actor)}"
        assert error.kind in ("ReplayError", "ActorDiedError"), f"{self.name} got {error.kind}"

    def _task(self) -> Program:
        """Have a task add rows; it may die behind them, and then runs again."""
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
