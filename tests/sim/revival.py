"""The simulation of revival: a named detached actor outlives all nodes that knew it.

Each round starts a driver that appends rows, and then kills some or all nodes, possibly during the
previous round's revival. The nodes restart in their directories. The actor must come back under its
name, never run twice at a time, and have every row whose reply a driver has received.
"""

import itertools
import random
from functools import partial

from tests.sim.journal_driver import JournalDriver
from tests.sim.journaled import add_reply, call_rows
from tests.sim.member import SimMember
from tests.sim.nodes_simulation import READY_S, NodesSimulation
from tests.sim.process import Program, SimError, SimRef
from tests.sim.runtime import SimHandle
from tests.sim.shrinking import Case
from zray.protocol.ids import process_id

NAME = "rows"
_OUTAGE_ERRORS = ("ActorDiedError", "ActorUnavailableError", "GcsUnavailableError", "ReplayError")


class RevivalDriver(JournalDriver):
    """Creates or finds the actor, and appends rows until one round of calls has been answered."""

    creates = kills = has_actor = False

    def program(self) -> Program:
        if self.creates:
            options = {**self._options(), "name": NAME, "detached": True}
            handle = yield from self.create_actor(self._script(0), [], options)
        while True:
            try:
                if (handle := (yield from self.named(NAME))) is not None:
                    yield from self._use(handle)
                    break
            except SimError as error:
                if error.kind not in _OUTAGE_ERRORS or not self.world.had_faults:
                    raise
            yield from self.sleep(0.2)
        if self.kills:
            yield from self.kill_actor(handle.route.actor, no_restart=True)

    def _use(self, handle: SimHandle) -> Program:
        handle.route.is_journaled = True
        # The oracle expects no gaps, and the calls to a lost actor may never have run.
        caller = f"{self.name} at {self.world.now}"
        numbers = itertools.count(1)
        for count in (1, *self.rng.choices((1, 3, 10), k=3)):
            calls = [
                (
                    caller,
                    n,
                    SimRef(
                        self,
                        call_rows(self, handle.route, "append", 1, (caller, n), {}, -1, handle),
                    ),
                )
                for n in itertools.islice(numbers, count)
            ]
            self.submitted()
            for call in calls:
                yield from add_reply(self, handle, call)
            self.has_actor = True

    def finished(self) -> None:
        self.leave()


class RevivalSimulation(NodesSimulation):
    """One run with up to three outages."""

    option = "--revival"

    def __init__(self, case: Case) -> None:
        super().__init__(case)
        self.has_voters = False
        self._rng = random.Random(f"revival {case.seed}")

    def run(self) -> None:
        self.add_head(None)
        self._wait(0.4)  # All nodes have started by then.
        while not self._all_joined():
            self._step("the nodes have not joined", READY_S)
        creator = self._start_driver()
        creator.creates = True
        while not creator.has_actor:
            self._step("the actor has not started")
        self._wait(self._rng.uniform(0.0, 0.005))
        for left in reversed(range(self._rng.randint(1, 3))):
            self._outage()
            driver = self._start_driver()
            if left:
                self._wait_for_claim(driver)
        while not all(each.dead for each in self.drivers):
            self._step("the actor has not come back")
        last = self._start_driver()
        last.kills = True
        while not last.dead:
            self._step("the actor has not ended")
        self._settle()

    def _wait(self, seconds: float) -> None:
        until = self.world.now + seconds
        while self.world.now < until:
            self._step("time has run out")

    def _wait_for_claim(self, driver: RevivalDriver) -> None:
        """Run until some moment during or after the next claim of the journal."""
        members = self.world.members
        while not (driver.has_actor or any(each.revival.claims.busy for each in members)):
            self._step("no node has claimed the journal")
        self._wait(self._rng.uniform(0.0, self._rng.choice((0.01, 0.1, 1.0))))

    def _start_driver(self) -> RevivalDriver:
        world, number = self.world, len(self.drivers) + 1
        node = self._rng.choice(world.members)
        identity = process_id(node.node_id, b"r" + number.to_bytes(3, "big"))
        world.names[identity] = f"{node.name}.r{number}"
        driver = RevivalDriver(world, identity, self._rng, [each.node_id for each in world.members])
        self.drivers.append(driver)
        return driver

    def _outage(self) -> None:
        """Kill nodes, and run until they have restarted."""
        world, rng = self.world, self._rng
        share = rng.choice((0.6, 1.0))
        victims = [each for each in world.members if rng.random() < share]
        world.loss_oracle.exposed.update(world.nodes)
        for victim in victims:
            victim.crash("outage")
        # The head comes first, because the others join through it.
        for victim in sorted(victims, key=lambda each: each is not self.head):
            restart = partial(self._restart, victim)
            world.after(rng.uniform(0.0, 0.5), "start", restart)
            count = self.nodes_started
            while self.nodes_started == count:
                self._step("a node has not restarted")
        while not all(each.cluster.is_settled for each in world.members):
            self._step("the nodes have not joined again")

    def _restart(self, dead: SimMember) -> None:
        is_head = dead is self.head
        member = self.add_member(dead.cluster.inbox.address, is_head=is_head)
        self.world.loss_oracle.exposed.add(member.node_id)
        if is_head:
            self.head = member

    def _left(self) -> list[str]:
        stores = (each.revival.store for each in self.world.members)
        return super()._left() + [
            f"a journal in {each.holder.location}" for each in stores if each.manifests
        ]
