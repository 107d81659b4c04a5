"""A simulated program that serves objects: a driver whose process is the place of its actors.

What    Takes names that others look for, runs the calls one by one as a worker does, and reads what
        its node tells it between two of them only. It closes its session in order, sooner or later.
Never   restarts an actor, or ends because a node wants it to.
"""

from __future__ import annotations

import random
from typing import Any

from tests.sim.driver import NAMES
from tests.sim.process import Program, SimError
from tests.sim.runtime import SimHandle
from tests.sim.scripts import make
from tests.sim.values import error_outcome
from tests.sim.worker import SimWorker
from zray.protocol import messages

_CUT_OFF = ("GcsUnavailableError", "ClusterError", "ActorUnavailableError")
"""What a request for a name may end with where nodes do not reach each other."""
_SERVED = {"isolation": "service", "restarts": 0}


class SimService(SimWorker):
    """One program.

    Args:
        world: of the run.
        identity: of the process.
        luck: its own, so that the other programs do the same with it and without.
    """

    role = "driver"

    def __init__(self, world: Any, identity: bytes, luck: random.Random) -> None:
        self.luck = luck
        self.served: list[SimHandle] = []
        self._unread: list[list[Any]] = []
        """What its node has told it while a method ran."""
        super().__init__(world, identity)

    def program(self) -> Program:
        for name in self.luck.sample(NAMES, self.luck.choice((1, 2))):
            script = make(self.luck, [0], 0, crashes=False)
            script = {**script, "out": "plain", "open": False, "us": 0}
            try:
                handle = yield from self.create_actor(script, [], {**_SERVED, "name": name})
            except SimError as error:
                if error.kind != "NameTakenError" and not (
                    self.world.chaos and error.kind in _CUT_OFF
                ):
                    raise
            else:
                self.served.append(handle)
        yield from super().program()

    def _load_code(self, _function: bytes) -> Program:
        """The object is here."""
        yield from ()

    def on_lifeline(self, message: list[Any]) -> None:
        if message[1] == messages.END_ACTOR and self.in_user_code:
            self._unread.append(message)
        elif message[1] != messages.LOG:
            super().on_lifeline(message)

    def _linger(self) -> None:
        """The next turn begins: what the node says comes first."""
        unread, self._unread = self._unread, []
        for message in unread:
            super().on_lifeline(message)
        super()._linger()

    def close(self) -> None:
        """Have it end when the method that runs has ended."""
        self.exiting = True
        self._after()

    def finished(self) -> None:
        """Service.close(), then the end of the session."""
        for actor in list(self.lives.current):
            self.world.witness.actor_ended(self, actor)
            self.call(messages.ACTOR_EXIT, actor, error_outcome("actor", "closed"))
        self.served.clear()
        self.leave()
