"""Fault scenarios: short tests that run real programs on a simulated cluster.

    @scenario
    def test_an_actor_restarts_elsewhere(cluster):
        head, one = cluster.start(), cluster.start(resources={"slot": 1})
        with cluster.driver(head):
            actor = Log.options(resources={"slot": 1}, max_restarts=1).remote()
            ...
            cluster.kill(one)

Virtual time passes whenever the test blocks, in a call of zray or in one of the methods that wait.
Each node checks its invariants as it runs. At the end all faults are healed and all drivers exit,
and nothing may be left that no detached actor explains. A failure shows the trace.

docs/internals/simulation.md says what is real, and programs.py has what a task or method uses
instead of `time` and `os`.
"""

import contextlib
import functools
import gc
import inspect
import io
import itertools
import os
import signal
import traceback
import warnings
import zlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, TypeVar

import pytest

import zray
from tests.knobs import shrunk
from tests.sim import kernel
from tests.sim.member import NodesWorld, log_into_trace
from tests.sim.real_node import RealNode
from tests.sim.real_process import RealDriver, RealProcess, RealWorker
from tests.sim.shrinking import transcript
from tests.sim.system import system
from tests.sim.tiny_limits import limits_of, run_with_limits
from zray import errors
from zray.brokers import node_process
from zray.launch.admin_client import AdminClient
from zray.protocol.ids import node_id
from zray.protocol.link_packets import outbound_only_address
from zray.state import ask

T = TypeVar("T")
LONG_SEEDS = 10
TRACE_VARIABLE = "SIM_TRACE"
"""Names a file for the whole trace of a failure."""
TIME_MAX_S = 120.0
EVENTS_MAX = 1_000_000
_CLEAN_S = 30.0
_POLL_S = 0.001


class Cluster:
    """A simulated cluster, which is empty until start() is called.

    Attributes:
        notes: what the tasks and methods have passed to programs.note(), in order.
    """

    def __init__(self, world: NodesWorld, at_end: contextlib.ExitStack) -> None:
        self.world = world
        self._at_end = at_end
        self.notes = world.notes
        self._kernel = kernel.running
        self._kernel.step = self._step
        self._started: list[RealNode] = []
        self._remote_numbers = itertools.count(1)
        self._cuts: list[tuple[bytes, bytes]] = []
        self._countdown: Iterator[None] = iter(())
        self._own_process = RealProcess("test")
        world.restart_node = self._restart_later
        self._kernel.run_test_in(self._own_process)

    @property
    def nodes(self) -> list[RealNode]:
        """The live nodes, oldest first, including those of remote drivers."""
        return self.world.members

    @property
    def latest_nodes(self) -> list[RealNode]:
        """The latest node at each address, live or dead, with the head first."""
        return [*{each.address: each for each in self._started}.values()]

    @property
    def now(self) -> float:
        return self.world.now

    # -- nodes -----------------------------------------------------------------------------------

    def use_links(self, mode: str) -> None:
        """Select a mode of direct_links.py instead of the seed's, before the first node starts."""
        assert not self._started
        self.world.direct_links.mode = mode

    def start(
        self, cpus: float = 1, resources: Mapping[str, float] = {}, **leases: float
    ) -> RealNode:
        """Start a node, and wait until it has joined. The first one is the head, with the GCS.

        Args:
            leases: for the head, other values of `lease_s` (2 s here) and `grace_s`.
        """
        if not self._started and self.world.direct_links.mode not in ("off", "default"):
            self._at_end.enter_context(shrunk({"net.link_table._OFTEN_CALLS": 1}))
        self.world.leases.update(leases)
        name = chr(ord("A") + len({each.address for each in self._started}))
        return self._start(name, {"CPU": cpus, **resources})

    def restart(self, dead: RealNode, resources: Mapping[str, float] | None = None) -> RealNode:
        """Start a new node in the directory, and at the address, of one that has ended."""
        amounts = dead.amounts if resources is None else {"CPU": dead.amounts["CPU"], **resources}
        return self._start(dead.name.rstrip("'"), amounts)

    def remote(self, *reachable: RealNode, has_ports: bool = False) -> RealNode:
        """Start the node of a zray:// driver, for driver() or run(). It ends with that driver.

        Args:
            reachable: the nodes to which it can connect, of those that exist. They forward its
                links to the others.
            has_ports: the nodes connect back to it, as with `driver_host`.
        """
        name, joins = f"R{next(self._remote_numbers)}", reachable[0].address
        with self._kernel.outside():
            identity = node_id(self.world.rng.randbytes(4))
            for other in self.nodes:
                if other not in reachable:
                    self.world.network.cut(identity, other.node_id)
            address = f"tcp://{name}:1" if has_ports else outbound_only_address(identity)
            node = RealNode(self.world, identity, name, address, {}, joins)
            node.cluster.dial(joins)
            node.wake_soon()
        self.run_until(lambda: self._has_joined(node), what=f"{name} has not joined")
        return node

    def _start(self, name: str, amounts: dict[str, float]) -> RealNode:
        with self._kernel.outside():
            node = self._add_node(name, amounts)
        self.run_until(lambda: self._has_joined(node), what=f"{node.name} has not joined")
        return node

    def _add_node(self, name: str, amounts: dict[str, float]) -> RealNode:
        address = f"tcp://{name}:1"
        lives = sum(each.address == address for each in self._started)
        identity = node_id(self.world.rng.randbytes(4))
        node = RealNode(self.world, identity, name + "'" * lives, address, amounts)
        self._started.append(node)
        if name == "A":
            node.start_gcs(bootstraps=True)
        else:
            node.cluster.dial(self._started[0].address)
        node.wake_soon()
        return node

    def _has_joined(self, node: RealNode) -> bool:
        others = [each for each in self.nodes if each is not node and not each.is_stalled]
        return node.cluster.is_settled and all(
            each.node_id in node.cluster.members and node.node_id in each.cluster.members
            for each in others
            if self.world.network.can_connect(each.node_id, node.node_id)
        )

    def _restart_later(self, address: str) -> None:
        """Restart a node that the cluster has declared dead, as its process does."""
        dead = next(each for each in reversed(self._started) if each.address == address)
        self.world.after(0.3, "start", lambda: self._add_node(dead.name.rstrip("'"), dead.amounts))

    def node(self, identity: str) -> RealNode:
        """Return the node with an id in hex."""
        return next(each for each in self._started if each.id == identity)

    def successor_of(self, node: RealNode) -> RealNode:
        """Wait until a node has a live successor, and return it."""

        def find() -> RealNode | None:
            identity = self.ask(node, "status")["cluster"]["successor"]
            return next((each for each in self.nodes if each.id == identity), None)

        return self.run_until(find, what=f"{node.name} has no successor")

    def ask(self, node: RealNode, what: str, **arguments: Any) -> Any:
        """Send a node a query of the state API, as the command line does."""
        return ask(what, address=node.directory, **arguments)

    # -- programs --------------------------------------------------------------------------------

    @contextlib.contextmanager
    def driver(self, node: RealNode) -> Iterator[None]:
        """Make the test a driver on a node, as `with zray.init(...)` does."""
        assert self._kernel.process is self._own_process, "run a second driver with run()"
        process = RealDriver(node)
        self._kernel.run_test_in(process)
        process.connect()
        try:
            yield
        except errors.ZrayError:  # The test may expect it, and go on.
            self._exit(process)
            raise
        self._exit(process)

    def _exit(self, process: RealDriver) -> None:
        zray.shutdown()
        self._kernel.run_test_in(self._own_process)
        process.exit(0)

    def run(self, node: RealNode, program: Callable[..., Any], *arguments: Any) -> RealDriver:
        """Start a program in a driver of its own. result() waits for its end."""
        process = RealDriver(node)
        process.start(functools.partial(program, *arguments))
        return process

    def result(self, process: RealDriver) -> Any:
        """Wait for the end of a program, and return its value or raise its exception."""
        self.run_until(lambda: process.is_done, what=f"{process.name} has not finished")
        return process.result()

    def worker(self, pid: int) -> RealWorker:
        """Return the worker in which programs.getpid() has returned this number."""
        return next(each for each in self._kernel.processes if each.pid == pid)

    # -- faults ----------------------------------------------------------------------------------

    def _expose(self, *nodes: RealNode) -> None:
        """Let other nodes treat these as lost. Without a fault, that is a failure."""
        self.world.loss_oracle.exposed.update(each.node_id for each in nodes)

    def _expose_if_head(self, victim: RealNode | RealProcess) -> None:
        if isinstance(victim, RealNode) and victim.cluster.gcs_proxy is not None:
            self._expose(*self.nodes)  # Their leases expire.

    def kill(self, *victims: RealNode | RealProcess) -> None:
        """Kill workers, drivers, or nodes with their workers, as with SIGKILL."""
        with self._kernel.outside():
            for victim in victims:
                self._expose_if_head(victim)
                victim.crash("FAULT")

    def terminate(self, node: RealNode) -> None:
        """Send a node SIGTERM, which drains it. This does not wait."""
        self._expose(node)
        with self._kernel.outside():
            node_process._on_signal(node, signal.SIGTERM)

    def kill_gcs(self) -> None:
        """Kill the GCS process, possibly in a commit. The head restarts it."""
        with self._kernel.outside():
            self.world.gcs.crash()

    def stop(self, node: RealNode) -> None:
        """Stop a node in order, as `zray-node stop` does."""
        self._expose_if_head(node)
        self._expose(node)
        node.loop.stop("stop", is_requested=True)
        node.wake_soon()
        self.run_until(lambda: node.dead, what=f"{node.name} has not stopped")

    def drain(self, node: RealNode, timeout_s: float = 10.0, *, force: bool = False) -> None:
        """Drain a node, as `zray-node drain` does, and wait until it has left."""
        self._expose(node)
        with AdminClient(node.directory) as admin:
            admin.drain(node.node_id, timeout_s, force=force)
        self.run_until(lambda: node.dead, what=f"{node.name} has not left")

    def stall(self, node: RealNode, seconds: float = TIME_MAX_S) -> None:
        """Pause a node but not its workers, as with SIGSTOP, for some time or until heal()."""
        self.world.log(f"FAULT: {node.name} stalls")
        self._expose(node)
        node.stopped_until = self.now + seconds

    def partition(self, one: RealNode, *others: RealNode, one_way: bool = False) -> None:
        """Hold back the traffic between a node and some others, or all, until heal()."""
        for other in others or [each for each in self.nodes if each is not one]:
            self.world.log(f"FAULT: partition of {one.name} from {other.name}")
            self._expose(one, other)
            directions = [(one.node_id, other.node_id), (other.node_id, one.node_id)]
            for direction in directions[: 1 if one_way else 2]:
                self.world.network.cut(*direction)
                self._cuts.append(direction)

    def reset(self, one: RealNode, other: RealNode) -> None:
        """Break the connections that one node has dialled to another. Its link must resume."""
        self.world.log(f"FAULT: reset from {one.name} to {other.name}")
        one.reset_connections(other.node_id)

    def end_link(self, one: RealNode, other: RealNode) -> None:
        """End one node's link to another, as its timeout does. The messages in flight are lost."""
        self.world.log(f"FAULT: the link from {one.name} to {other.name} ends")
        self._expose(one, other)
        with self._kernel.outside():
            one.break_links(other.node_id)

    def break_direct_links(self, fault: str) -> None:
        """Apply a fault of direct_links.py to all direct links. No node may lose another."""
        with self._kernel.outside():
            self.world.direct_links.break_all(fault)

    def crash_at(self, point: str, passes: int = 0) -> None:
        """Kill whatever reaches a point of crash_points.py, after it has been passed so often."""
        self.world.crash_points.add(point, passes)

    def at_event(self, number: int, fault: Callable[[], object], *, after_note: object) -> None:
        """Call a function between two events. The count starts after something has been noted."""

        def count() -> Iterator[None]:
            while after_note not in self.notes:
                yield
            yield from itertools.repeat(None, number)
            fault()

        self._countdown = count()

    @property
    def has_crashed(self) -> bool:
        """Whether all points of crash_at() have been reached."""
        return not self.world.crash_points

    def heal(self) -> None:
        """End all partitions and stalls."""
        while self._cuts:
            self.world.network.heal(*self._cuts.pop())
        for node in self.nodes:
            node.resume()

    # -- time ------------------------------------------------------------------------------------

    def sleep(self, seconds: float) -> None:
        kernel.sleep(seconds)

    def run_until(self, condition: Callable[[], T], timeout_s: float = 60.0, what: str = "") -> T:
        """Poll a condition, which may call zray, and return its first true value."""
        began = self.now
        while not (value := condition()):
            assert self.now < began + timeout_s, what or f"still false after {timeout_s:g} s"
            kernel.sleep(max(_POLL_S, (self.now - began) / 8))
        return value

    def _step(self) -> None:
        world = self.world
        if world.now > TIME_MAX_S or world.events > EVENTS_MAX:
            states = "\n".join(f"{each.name}: {each.state()}" for each in self.nodes)
            raise AssertionError(
                f"the test still waits at {world.now:.1f} s, after {world.events} events:\n{states}"
            )
        next(self._countdown, None)
        world.step()

    def settle(self) -> None:
        """End all faults and drivers, and assert that nothing has leaked."""
        self.heal()
        self.world.crash_points.clear()
        for process in self._kernel.processes:
            if isinstance(process, RealDriver) and not process.dead:
                self.kill(process)
        deadline = self.now + _CLEAN_S
        pause_s = 0.05
        while (left := self._leaks()) and self.now < deadline:
            kernel.sleep(pause_s)
            pause_s = min(2 * pause_s, 2.0)
        assert not left, "leaked:\n" + "\n".join(left)

    def _leaks(self) -> list[str]:
        with self._kernel.outside():
            left = [each for node in self.nodes for each in node.leaks()]
        actors = itertools.chain(*(node.actor_manager.actors.values() for node in self.nodes))
        # A detached actor keeps its resources, its objects and the actors that it has created.
        return [] if any(each.spec.detached for each in actors) else left


class _Output(io.TextIOBase):
    """Appends what the processes print to the trace."""

    def __init__(self, world: NodesWorld) -> None:
        self._world = world

    def write(self, text: str) -> int:
        for line in filter(None, text.splitlines()):
            # The directory has a random name, and a seed must reproduce its trace.
            self._world.log(f"    prints: {line.replace(self._world.directory, '')}")
            self._world.printed.append(line)
        return len(text)


def run_scenario(script: Callable[[Cluster], object], world: NodesWorld) -> Exception | None:
    """Run a script on a new cluster, and return its failure, if any."""
    failure = None
    with contextlib.ExitStack() as stack:
        stack.callback(gc.enable if gc.isenabled() else gc.disable)
        gc.disable()  # The collector's timing would make the run nondeterministic.
        stack.enter_context(warnings.catch_warnings())
        stack.callback(gc.collect)
        # The coroutines of a killed worker end with it.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        stack.enter_context(contextlib.redirect_stdout(_Output(world)))
        stack.enter_context(contextlib.redirect_stderr(_Output(world)))
        stack.enter_context(log_into_trace(world))
        running = stack.enter_context(system(world))
        try:
            cluster = Cluster(world, stack)
            script(cluster)
            cluster.settle()
        except (Exception, kernel.Abort, pytest.fail.Exception) as error:
            failure = running.failure or error
            # Its frames would keep the workers, and their coroutines, until some later test.
            traceback.clear_frames(error.__traceback__)
        world.close_trace()
    return failure


def simulate_script(
    script: Callable[[Cluster], object], seed: int, command: str, *, tiny: bool = True
) -> NodesWorld:
    """Run one seed of a script. A failure gets the trace and the command as notes."""

    def run() -> NodesWorld:
        world = NodesWorld(seed)
        if failure := run_scenario(script, world):
            failure.add_note(transcript(world.lines(), str(failure)))
            failure.add_note(f"direct links: {world.direct_links.mode}")
            failure.add_note(f"seed {seed}; reproduce with: {command}")
            if path := os.environ.get(TRACE_VARIABLE):
                Path(path).write_text("\n".join(world.lines()))
            raise failure
        return world

    limits = limits_of(seed) if tiny else {}
    return run_with_limits(limits, run, run) if limits else run()


def scenario(test: Callable[..., None], long_seeds: int = LONG_SEEDS) -> Callable[..., None]:
    """Turn a function whose first argument is a Cluster into a test, with the real limits.

    Its seed follows from its name, so the parameters of a test differ in their timing too.
    `--seed N` selects another seed, and `--long` runs several.
    """

    @functools.wraps(test)
    def run(request: pytest.FixtureRequest, **arguments: Any) -> None:
        first = zlib.crc32(request.node.name.encode()) % 1000
        seeds = range(first, first + (long_seeds if request.config.getoption("--long") else 1))
        chosen = request.config.getoption("--seed")
        for seed in seeds if chosen is None else [chosen]:
            command = f"scripts/test '{request.node.nodeid}' --seed {seed}"
            simulate_script(functools.partial(test, **arguments), seed, command, tiny=False)

    _cluster, *parameters = inspect.signature(test).parameters.values()
    request = inspect.Parameter("request", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    run.__signature__ = inspect.Signature([request, *parameters])
    return run
