"""Simulated processes that run zray's real client and worker, and the user's real Python code.

The models of process.py and worker.py are faster, and expose more of their state to the oracles.
These processes run everything above the sockets: CoreWorker with its I/O thread, the worker's main
loop, the executors, the journals and the shards.
"""

import signal
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import zray
from tests.sim import kernel
from tests.sim.world import Envelope
from zray.actors import worker_loop
from zray.actors.runtime_env.activation import ActiveRuntimeEnv, set_variables
from zray.client import global_state
from zray.store.started_calls import StartedCalls, StartedCallsFile

if TYPE_CHECKING:
    from tests.sim.member import SimMember

NAMESPACE = "sim"


class RealProcess(kernel.Process):
    """What the world and a node see of a driver or worker."""

    uses_cpu = False

    def __init__(self, name: str) -> None:
        # With this variable, a worker leaves the threads of this interpreter's libraries alone.
        super().__init__(name, {"OMP_NUM_THREADS": "1"})
        self.world = self.kernel.world
        self.identity = b""
        self.inbox: deque[Envelope] = deque()
        self.known: set[bytes] = set()
        """The processes and the node to which this process has a channel."""
        self.unsent_points: list[str] = []
        """The crash points of the messages that wait for the next write to the node."""
        self._store: deque[int] | None = None

    def join_world(self, identity: bytes) -> None:
        self.identity = identity
        self.world.names[identity] = self.name
        self.world.processes[identity] = self

    def store_descriptors(self, node: SimMember) -> deque[int]:
        if self._store is None:
            self._store = deque(map(self.kernel.files.dup, node.store.segment.fds()))
        return self._store

    def on_envelope(self, envelope: Envelope) -> None:
        self.inbox.append(envelope)
        self.notify()

    def write(self, sender: bytes, header: bytes, payloads: tuple[bytes, ...]) -> None:
        """Receive a message from a process of the same node."""
        self.on_envelope(Envelope(sender, self.identity, header, payloads))

    def node_died(self) -> None:
        self.crash("its node died")

    def crash(self, reason: str) -> None:
        if not self.dead:
            self.world.log(f"{self.name} CRASHES: {reason}")
            super().crash(reason)


class RealWorker(RealProcess):
    """A worker that a node has forked."""

    def __init__(self, node: SimMember, identity: bytes, variables: dict[str, str]) -> None:
        super().__init__(node.world.name(identity))
        self.node = node
        self.has_journal = False
        """Whether it has written to a journal. Only then does it have crash points."""
        self._started = StartedCallsFile()
        self.kernel.on_close.append(self._started.close)
        self.join_world(identity)
        kernel.Thread(target=self._main, name="main", args=(variables,)).start(self)

    def _main(self, variables: dict[str, str]) -> None:
        set_variables(variables)
        directory = self.node.directory
        runtime_env = ActiveRuntimeEnv(directory, variables)
        region = self._started.descriptor, 0
        self.exit(worker_loop.run(directory, self.identity, region, runtime_env=runtime_env))

    @property
    def begun(self) -> StartedCalls | None:
        return self._started.read(0)

    def task_log(self) -> Any:
        return self._started.read_at_most_once(0)

    def reaches(self, point: str) -> None:
        self.has_journal |= point.startswith(("publish", "checkpoint"))
        if self.has_journal:
            self.world.crash_points.reached(point, self)

    def crash_at(self, point: str) -> None:
        self.crash(f"at {point}")

    def exit(self, status: int) -> None:
        if status not in (0, -signal.SIGKILL) and not self.node.dead:
            self.kernel.fail(AssertionError(f"{self.name} has exited with status {status}"))
        self.crash(f"exit with status {status}")


class RealDriver(RealProcess):
    """A driver. Unlike a worker, it outlives its node."""

    def __init__(self, node: SimMember) -> None:
        drivers = [each for each in kernel.running.processes if isinstance(each, RealDriver)]
        super().__init__(f"{node.name}.d{len(drivers) + 1}")
        self.node = node
        self._outcome: list[tuple[Any, Exception | None]] = []

    def connect(self) -> None:
        """Do what zray.init() does once it has found its node."""
        # The command and the module path would make a run depend on how it was started.
        details = {"entrypoint": "", "cwd": "", "path": []}
        runtime = global_state.connect(self.node.directory, namespace=NAMESPACE, details=details)
        global_state.set_runtime(runtime)

    def start(self, program: Callable[[], Any]) -> None:
        """Run a program in the background."""
        kernel.Thread(target=self._main, name="main", args=(program,)).start(self)

    def _main(self, program: Callable[[], Any]) -> None:
        try:
            self.connect()
            outcome = program(), None
        except Exception as error:
            outcome = None, error
        zray.shutdown()
        self._outcome.append(outcome)
        self.exit(0)

    @property
    def is_done(self) -> bool:
        return bool(self._outcome)

    def result(self) -> Any:
        """Return the value of the finished program, or raise its exception."""
        value, error = self._outcome[0]
        if error is not None:
            raise error
        return value

    def exit(self, status: int) -> None:
        self.world.log(f"{self.name} exits")
        kernel.Process.crash(self, f"status {status}")

    def node_died(self) -> None:
        return
