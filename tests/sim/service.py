"""A simulated program that serves objects: a driver that hosts actors in its own process.

It registers names that other programs look up, and runs calls sequentially like a worker. It
handles a request to end an actor only between calls, and eventually closes its session. Its actors
never restart.
"""

import random
from typing import Any

from tests.sim.driver import NAMES
from tests.sim.process import Program, SimError
from tests.sim.runtime import SimHandle
from tests.sim.scripts import make_script
from tests.sim.values import error_outcome
from tests.sim.worker import SimWorker
from zray.protocol import messages
from zray.protocol.codec import Message

_PARTITION_ERRORS = ("GcsUnavailableError", "ClusterError", "ActorUnavailableError")
"""The errors with which registering a name may fail during a partition."""
_SERVED = {"isolation": "service", "restarts": 0}


class SimService(SimWorker):
    """A process that serves objects.

    Args:
        world: the simulated world.
        identity: the process id.
        rng: a separate RNG, so that this program does not change the seed's other programs.
    """

    role = "driver"

    def __init__(self, world: Any, identity: bytes, rng: random.Random) -> None:
        self.rng = rng
        self.served: list[SimHandle] = []
        self._unread: list[list[Any]] = []
        """The control messages that arrived while a method was running."""
        super().__init__(world, identity)

    def program(self) -> Program:
        for name in self.rng.sample(NAMES, self.rng.choice((1, 2))):
            script = make_script(self.rng, [0], 0, crashes=False)
            script = {**script, "out": "plain", "open": False, "us": 0}
            try:
                handle = yield from self.create_actor(script, [], {**_SERVED, "name": name})
            except SimError as error:
                if error.kind != "NameTakenError" and not (
                    self.world.had_faults and error.kind in _PARTITION_ERRORS
                ):
                    raise
            else:
                self.served.append(handle)
        yield from super().program()

    def _load_code(self, _function: bytes) -> Program:
        """Load nothing, because the object is already in this process."""
        yield from ()

    def on_control_message(self, message: Message) -> None:
        if isinstance(message, messages.EndActor) and self.in_user_code:
            self._unread.append(message)
        elif not isinstance(message, messages.Log):
            super().on_control_message(message)

    def _maybe_flush(self) -> None:
        """Handle the deferred control messages before the next call."""
        unread, self._unread = self._unread, []
        for message in unread:
            super().on_control_message(message)
        super()._maybe_flush()

    def close(self) -> None:
        """Exit after the current method has returned."""
        self.exiting = True
        self._reschedule()

    def finished(self) -> None:
        """Mirror Service.close(), and end the session."""
        for actor in list(self.incarnations.current):
            self.world.placement_oracle.actor_ended(self, actor)
            self.call(messages.ActorExit(actor, error_outcome("actor", "closed"), "exited"))
        self.served.clear()
        self.leave()
