"""The single-node simulation: a seed determines the node, the programs and the crashes.

simulate(seed) raises SimulationFailedError with a trace if an invariant is violated, a get hangs or
returns a wrong value, or a resource leaks. A run depends only on the seed and the code.
"""

import gc
import random

from tests.sim.driver import SimDriver
from tests.sim.gateway import SimGateway
from tests.sim.node import NODE, SimNode
from tests.sim.process import STORED_BYTES, SimProcess
from tests.sim.service import SimService
from tests.sim.shared_argument_driver import SharedArgumentDriver
from tests.sim.tiny_limits import limits_of, run_with_limits
from tests.sim.worker import SimWorker
from tests.sim.world import World
from zray.protocol.ids import process_id

TIME_MAX_S = 100.0
EVENTS_MAX = 200_000
CLEANUP_ROUNDS = 2
"""The rounds of cleanup. Dropping an actor's last handle releases the actor's references in turn.
"""
TRACE_LINES_SHOWN = 3000


class SimulationFailedError(AssertionError):
    """A seed has violated an invariant. The message has the trace and a command to reproduce it."""


class Simulation:
    """One run with a node, its drivers and its workers."""

    def __init__(self, seed: int) -> None:
        self.world = world = World(seed)
        rng = world.rng
        cpus = rng.choice((1, 2, 2, 4))
        small = rng.random() < 0.2
        extents = rng.randint(6, 12) if small else 4000
        self.node = SimNode(
            world,
            self._start_worker,
            capacity_bytes=extents * STORED_BYTES,
            total={"CPU": cpus * 10000, "disk": 10000, "seat": 1000},
        )
        # Kills use a separate RNG, so that they do not change the programs.
        self.fault_rng = random.Random(rng.random())
        self.kills = self.fault_rng.choice((0, 0, 0, 1, 3, 8))
        crashes = self.kills > 0 and self.fault_rng.random() < 0.5
        self.drivers = []
        for number in range(rng.choice((1, 1, 2, 3))):
            identity = process_id(NODE, b"d" + (number + 1).to_bytes(3, "big"))
            world.names[identity] = f"d{number + 1}"
            self.drivers.append(
                SimDriver(
                    world,
                    identity,
                    steps=rng.choice((4, 12, 30)),
                    crashes=crashes,
                    small_store=small,
                )
            )
        for _ in range(self.kills):
            world.after(self.fault_rng.expovariate(1 / 0.05), "fault", self._kill_random_process)
        self.services: list[SimService] = []
        program_rng = random.Random(f"services {seed}")
        for number in range(program_rng.choice((0, 0, 1, 2))):
            identity = process_id(NODE, b"s" + (number + 1).to_bytes(3, "big"))
            world.names[identity] = f"s{number + 1}"
            service = SimService(world, identity, program_rng)
            self.services.append(service)
            if program_rng.random() < 0.4:
                world.after(program_rng.expovariate(1 / 0.05), "close", service.close)
        self.gateways: list[SimGateway] = []
        program_rng = random.Random(f"gateways {seed}")
        if program_rng.random() < 0.3:
            identity = process_id(NODE, b"g" + (1).to_bytes(3, "big"))
            world.names[identity] = "g1"
            self.gateways.append(SimGateway(world, identity, program_rng))
        program_rng = random.Random(f"sharing {seed}")
        if program_rng.random() < 0.25:
            identity = process_id(NODE, b"d" + (9).to_bytes(3, "big"))
            world.names[identity] = "d9"
            self.drivers.append(
                SharedArgumentDriver(
                    world, identity, program_rng, crashes=crashes, small_store=small
                )
            )

    def _start_worker(self, identity: bytes) -> None:
        SimWorker(self.world, identity)

    def _kill_random_process(self) -> None:
        living = [process for process in self.world.processes.values() if not process.dead]
        workers = [process for process in living if isinstance(process, SimWorker)]
        drivers = [
            process for process in living if isinstance(process, SimDriver) and not process.done
        ]
        victims: list[SimProcess] = [*workers]
        if len(self.drivers) > 1 and self.fault_rng.random() < 0.15:
            victims = [*drivers]
        if victims:
            self.fault_rng.choice(victims).crash("injected fault")

    def run(self) -> None:
        """Run to the end. Raises AssertionError if an invariant is violated."""
        world = self.world
        while not all(driver.done or driver.dead for driver in self.drivers):
            self._step("a driver is still waiting")
        for each in (*self.gateways, *self.services):
            each.close()
        while not all(service.dead for service in self.services):
            self._step("a service has not closed")
        while not all(gateway.done for gateway in self.gateways):
            self._step("a gateway client is still waiting")
        self._settle()
        left = self.node.leaks()
        for process in (*self.drivers, *self.gateways):
            if not process.dead:
                left += process.leaks()
        for process in world.processes.values():
            if isinstance(process, SimWorker) and not process.dead:
                left += process.leaks()
        assert not left, "leaked:\n" + "\n".join(left)

    def _settle(self) -> None:
        """Deliver the remaining messages after the programs have dropped all references."""
        until = self.world.now + 3.0
        while self.world.now < until:
            self._step("the run has not settled")
        for _ in range(CLEANUP_ROUNDS):
            gc.collect()
            for process in list(self.world.processes.values()):
                if not process.dead:
                    process.read_all()  # Apply the messages that the program does not wait for.
                process.release_memory()
            until = self.world.now + 1.0
            while self.world.now < until:
                self._step("the run has not settled")

    def _step(self, what: str) -> None:
        world = self.world
        if world.now > TIME_MAX_S or world.events > EVENTS_MAX:
            drivers = "; ".join(
                f"{driver.name} {driver.describe_wait()}" for driver in self.drivers
            )
            raise AssertionError(
                f"{what} at {world.now:.1f} s after {world.events} events:"
                f" {drivers}; node: {self.node.state()}"
            )
        world.step()


def simulate(seed: int) -> Simulation:
    """Run one seed. On failure, raise SimulationFailedError with the end of the trace."""
    return run_with_limits(limits_of(seed), lambda: _run(seed), lambda: _run(seed, explains=True))


def _run(seed: int, *, explains: bool = False) -> Simulation:
    enabled = gc.isenabled()
    gc.disable()  # The collector's timing would make the run nondeterministic.
    try:
        simulation = Simulation(seed)
        try:
            simulation.run()
        except Exception as error:
            if not explains:
                raise
            trace = "\n".join(simulation.world.lines()[-TRACE_LINES_SHOWN:])
            raise SimulationFailedError(
                f"{trace}\n\nseed {seed}: {type(error).__name__}: {error}\n"
                f"reproduce with: scripts/sim --seeds {seed}"
            ) from error
    finally:
        if enabled:
            gc.enable()
        gc.collect()
    return simulation
