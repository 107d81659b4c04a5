"""The multi-node simulation: a seed determines the cluster, the programs and the faults.

simulate_nodes(seed) runs the real Node, Cluster, GCS and client sessions of 2 to 5 nodes on one
virtual clock. It raises SimulationFailedError with a trace if a get hangs or returns a wrong value,
a referenced object is freed, two actors share a name, or a resource leaks. A run depends only on
the seed and the code.
"""

import gc
import random
from collections.abc import Callable

from tests.sim.chains import ChainDriver
from tests.sim.driver import SimDriver
from tests.sim.failover_driver import FailoverDriver
from tests.sim.faults import Faults
from tests.sim.journal_driver import JournalDriver
from tests.sim.member import NodesWorld, SimMember, log_into_trace
from tests.sim.nested_driver import NestedTaskDriver
from tests.sim.nodes_driver import NodesDriver
from tests.sim.process import STORED_BYTES
from tests.sim.service import SimService
from tests.sim.shrinking import Case, shrink, transcript
from tests.sim.simulation import SimulationFailedError
from tests.sim.system import system
from tests.sim.tiny_limits import limits_of, run_with_limits
from tests.sim.worker import SimWorker
from zray.brokers.placement_groups import table as group_table
from zray.protocol.ids import node_id, process_id

TIME_MAX_S = 100.0
EVENTS_MAX = 150_000
READY_S = 5.0
NESTED_TASKS_SHARE = 0.3
JOURNALS_SHARE = 0.4
FAILOVER_SHARE = 0.2
VOTERS_SHARE = 0.3
VOTERS = 3
CLEAN_S = 14.0
"""The time allowed for cleanup. The longest timeout, for a node that never appears, is 10 s."""


class NodesSimulation:
    """One run with several nodes, the GCS, drivers and workers."""

    option = "--nodes"
    """The option of scripts/sim that runs this scenario."""

    def __init__(self, case: Case) -> None:
        self.case = case
        self.world = world = NodesWorld(case.seed)
        rng = world.rng
        self.nodes_started = 0
        self.drivers: list[SimDriver] = []
        self.services: list[SimService] = []
        self.faults = Faults(self, rng.random(), case.without)
        self.journal_rng: random.Random | None = random.Random(f"journals {case.seed}")
        if self.journal_rng.random() < JOURNALS_SHARE:
            self.faults.add_points(random.Random(f"points {case.seed}"))
        else:
            self.journal_rng = None
        self.has_voters = random.Random(f"voters {case.seed}").random() < VOTERS_SHARE
        """Whether nodes other than the head are GCS voters."""
        self.head: SimMember
        world.restart_node = self._restart_node
        for _ in range((case.nodes or rng.choice((2, 3, 3, 3, 4, 5))) - 1):
            world.after(rng.choice((0.0, 0.01, 0.3)), "start", self._add_another)

    # -- nodes -----------------------------------------------------------------------------------

    def add_head(self, address: str | None) -> None:
        """Start the head and its GCS."""
        self.head = self.add_member(address, is_head=True)

    def add_member(self, address: str | None, *, is_head: bool = False) -> SimMember:
        """Start a node and let it join."""
        world, rng = self.world, self.world.rng
        self.nodes_started += 1
        cpus = rng.choice((1, 1, 2, 4))
        total = {"CPU": cpus * 10000, "disk": 10000, "seat": 1000, "berth": 20000}
        if is_head:
            total["side"] = 20000
        if address is None or address in world.inboxes:
            address = f"tcp://sim:{self.nodes_started}"
        member = SimMember(
            world,
            lambda identity: self._start_worker(identity),
            process=node_id(b"nd" + self.nodes_started.to_bytes(2, "big")),
            name=chr(ord("A") + self.nodes_started - 1),
            address=address,
            total=total,
            capacity_bytes=4000 * STORED_BYTES,
            labels={"side": "left" if is_head else rng.choice(("left", "right"))},
        )
        if is_head:
            member.start_gcs(bootstraps=True)
        elif self.has_voters and len(world.gcs.connections) < VOTERS:
            member.start_gcs(bootstraps=False)
        if not is_head or len(world.gcs.connections) > 1:
            known = next((each for each in world.members if each is not member), self.head)
            member.cluster.dial(known.cluster.inbox.address)
        member.wake_soon()
        return member

    def _add_another(self) -> None:
        self.add_member(None)

    def _restart_node(self, address: str) -> None:
        self.world.after(0.3, "start", lambda: self._add_at(address))

    def _add_at(self, address: str) -> None:
        self.add_member(address)

    def _start_worker(self, identity: bytes) -> None:
        if identity[:4] + bytes(4) in self.world.nodes:
            SimWorker(self.world, identity)

    def _start_drivers(self, *, early: bool) -> None:
        world, rng = self.world, self.world.rng
        members = [each for each in world.members if each.cluster.is_settled]
        for _ in range(rng.choice((0, 0, 1, 2)) if len(members) > 1 else 0):
            one, other = rng.sample(members, 2)
            lag_s = rng.choice((0.005, 0.03, 0.1))
            world.network.lags[one.node_id, other.node_id] = lag_s
            world.log(f"slow: from {one.name} to {other.name}, {lag_s} s")
        for number in range(rng.choice((1, 2, 2, 3))):
            node = rng.choice(members)
            identity = process_id(node.node_id, b"d" + (number + 1).to_bytes(3, "big"))
            world.names[identity] = f"{node.name}.d{number + 1}"
            driver = NodesDriver(
                world,
                identity,
                steps=min(rng.choice((4, 8, 16)), self.case.steps_max),
                crashes=self.faults.crashes_scripts,
                members=[each.node_id for each in members],
                early=early,
            )
            self.drivers.append(driver)
        program_rng = random.Random(f"chains {self.case.seed}")
        if not early and program_rng.random() < 0.3:
            node = program_rng.choice(members)
            identity = process_id(node.node_id, b"c" + (1).to_bytes(3, "big"))
            world.names[identity] = f"{node.name}.c1"
            node_ids = [each.node_id for each in members]
            self.drivers.append(ChainDriver(world, identity, program_rng, node_ids))
        program_rng = random.Random(f"outliving {self.case.seed}")
        if not early and program_rng.random() < NESTED_TASKS_SHARE:
            node = program_rng.choice(members)
            identity = process_id(node.node_id, b"o" + (1).to_bytes(3, "big"))
            world.names[identity] = f"{node.name}.o1"
            node_ids = [each.node_id for each in members]
            self.drivers.append(NestedTaskDriver(world, identity, program_rng, node_ids))
        program_rng = self.journal_rng
        if program_rng is not None and not early:
            node = program_rng.choice(members)
            identity = process_id(node.node_id, b"j" + (1).to_bytes(3, "big"))
            world.names[identity] = f"{node.name}.j1"
            node_ids = [each.node_id for each in members]
            self.drivers.append(JournalDriver(world, identity, program_rng, node_ids))
        program_rng = random.Random(f"heirs {self.case.seed}")
        if not early and len(members) > 2 and program_rng.random() < FAILOVER_SHARE:
            node = program_rng.choice(members)
            identity = process_id(node.node_id, b"h" + (1).to_bytes(3, "big"))
            world.names[identity] = f"{node.name}.h1"
            node_ids = [each.node_id for each in members]
            self.drivers.append(FailoverDriver(world, identity, program_rng, node_ids))
        program_rng = random.Random(f"services {self.case.seed}")
        for number in range(program_rng.choice((0, 0, 1, 2))):
            node = program_rng.choice(members)
            identity = process_id(node.node_id, b"s" + (number + 1).to_bytes(3, "big"))
            world.names[identity] = f"{node.name}.s{number + 1}"
            service = SimService(world, identity, program_rng)
            self.services.append(service)
            if program_rng.random() < 0.4:
                world.after(program_rng.expovariate(1 / 0.1), "close", service.close)

    # -- the run ---------------------------------------------------------------------------------

    def run(self) -> None:
        """Run to the end. Raises AssertionError if an invariant is violated."""
        world = self.world
        self.add_head(None)
        early = world.rng.random() < 0.2
        while not early and not self._all_joined():
            self._step("the nodes have not joined", READY_S)
        while early and not self.head.cluster.is_settled:
            self._step("the head has not reached the GCS", READY_S)
        self._start_drivers(early=early)
        self.faults.begin()
        while self.faults.active or not all(each.done or each.dead for each in self.drivers):
            self._step("a driver is still waiting")
        for service in self.services:
            service.close()
        while not all(service.dead for service in self.services):
            self._step("a service has not closed")
        self._settle()

    def _all_joined(self) -> bool:
        members = self.world.members
        return self.nodes_started == len(members) > 1 and all(
            each.cluster.is_settled and len(each.cluster.members) == len(members) - 1
            for each in members
        )

    def _settle(self) -> None:
        """Deliver the remaining messages, and assert that nothing has leaked."""
        world = self.world
        until = world.now + CLEAN_S
        pause_s = 0.5
        left = ["not checked yet"]
        while left and world.now < until:
            check_at = world.now + pause_s
            while world.now < check_at:
                self._step("the run has not settled")
            gc.collect()
            for process in list(world.processes.values()):
                if not process.dead:
                    process.read_all()  # Apply the messages that the program does not wait for.
                process.release_memory()
            left = self._left()
        assert not left, "leaked:\n" + "\n".join(left)

    def _left(self) -> list[str]:
        left: list[str] = []
        for member in self.world.members:
            left += member.leaks()
        for process in self.world.processes.values():
            if not process.dead:
                left += process.leaks()
        store = self.world.gcs.store
        for table, kept in (("names", ()), ("groups", (group_table.TERM,))):
            rows = [key for key, _entry in store.scan(table).entries if key not in kept]
            if rows:
                left.append(f"the GCS: {table} {rows}")
        return left

    def _step(self, what: str, time_max_s: float = TIME_MAX_S) -> None:
        world = self.world
        if world.now > time_max_s or world.events > EVENTS_MAX:
            report = [f"{each.name} {each.describe_wait()}" for each in self.drivers]
            report += [f"{each.name}: {each.state()}" for each in world.members]
            raise AssertionError(
                f"{what} at {world.now:.1f} s after {world.events} events:\n" + "\n".join(report)
            )
        world.step()


def simulate_nodes(
    seed: int,
    nodes: int = 0,
    kind: Callable[[Case], NodesSimulation] = NodesSimulation,
    *,
    tiny: bool = True,
) -> NodesSimulation:
    """Run one seed. On failure, shrink it and raise SimulationFailedError with the trace.

    Args:
        seed: determines the whole run.
        nodes: the initial number of nodes; 0 lets the seed choose.
        kind: the scenario.
        tiny: whether the seed may choose tiny limits.
    """
    case = Case(seed, nodes)

    def run() -> NodesSimulation:
        simulation, error = run_case(case, kind)
        if error is not None:
            raise error
        return simulation

    return run_with_limits(limits_of(seed) if tiny else {}, run, lambda: _explain(case, kind, tiny))


def _explain(case: Case, kind: Callable[[Case], NodesSimulation], tiny: bool) -> None:
    """Shrink a failing case, and raise SimulationFailedError with its trace."""
    seed, nodes = case.seed, case.nodes
    simulation, _error = run_case(case, kind)
    small = shrink(case, lambda each: run_case(each, kind)[1], len(simulation.faults.planned))
    simulation, error = run_case(small, kind)
    report = f"seed {seed}: {type(error).__name__}: {error}"
    left_out = f"without the faults {list(small.without)}, at most {small.steps_max} steps"
    again = f"reproduce with: scripts/sim {simulation.option} {nodes} --seeds {seed}"
    again += "" if tiny else " --real-limits"
    raise SimulationFailedError(
        f"{transcript(simulation.world.lines(), report)}\n\n{report}\n({left_out})\n{again}"
    ) from error


def run_case(
    case: Case, kind: Callable[[Case], NodesSimulation] = NodesSimulation
) -> tuple[NodesSimulation, Exception | None]:
    """Run one case, and return the simulation and its error, if any."""
    enabled = gc.isenabled()
    gc.disable()  # The collector's timing would make the run nondeterministic.
    failure: Exception | None = None
    try:
        simulation = kind(case)
        world = simulation.world
        try:
            with log_into_trace(world), system(world):
                simulation.run()
        except Exception as error:
            failure = error
    finally:
        if enabled:
            gc.enable()
        gc.collect()
    return simulation, failure
