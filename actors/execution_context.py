"""Where actors live: what those who run their calls need of a process.

What    Workplace has the runtime, the queue and the ways out. A worker process
        (actors/process/worker_process.py) and a program that serves its own objects
        (actors/embedded/service.py) fill in the rest: where a class comes from, when results leave,
        what follows the end of an actor. Runners know nothing else of where they run.
Never   changes the process, or ends it.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any, Protocol

from zray.client.core_worker import Runtime
from zray.protocol.limits import EDGE_BACKLOG_BYTES_MAX, RESULT_LINGER_US
from zray.store.started_calls import Notes

from .generators import Streams
from .result_batcher import Outbound
from .telemetry.events import Events, Stretch
from .values import Values
from .work_queue import WorkQueue

LINGER_S = RESULT_LINGER_US / 1e6
"""Results wait so long for others."""


class Journaled(Protocol):
    """An actor with a journal, as its worker's calls to others see it."""

    @property
    def refusal(self) -> str:
        """Why calls that have ended run again in the next life; "": they do not."""

    @property
    def maker(self) -> bytes:
        """What the call that runs is known by, in this life and the next."""

    def before_telling(self) -> None:
        """The call that runs is about to call another actor, which can't be taken back."""


class Workplace(ABC):
    """A process in which actors live. Made in the thread that takes their calls.

    Args:
        runtime: of the process.
        notes: where it is noted what has begun.
    """

    def __init__(self, runtime: Runtime, notes: Notes) -> None:
        self.runtime = runtime
        self.notes = notes
        self.queue = WorkQueue()
        self.order = threading.Lock()
        """Held while a call is taken and its actor with it: several threads may serve actors."""
        self.outbound = Outbound(runtime)
        self.events = Events(runtime)
        self.values = Values(runtime)
        self.values.raised = self.events.raised
        self.streams = Streams(self.values, self.outbound)
        self.main_thread = threading.get_ident()
        self.exiting: str | None = None
        """Why this process ends with its actors; None: it does not."""
        self.shared = False
        """Actors end one by one, and the process goes on."""
        self.journaled: Journaled | None = None
        """The actor that lives here, where it has a journal."""

    @property
    def is_full(self) -> bool:
        """Whether so much waits for callers who do not read that nothing more is to begin."""
        return self.runtime.connection.transport.backlog_bytes > EDGE_BACKLOG_BYTES_MAX

    @property
    def has_sent_all(self) -> bool:
        """Whether all results are the kernel's: our death can't take them along."""
        outbox, inbox = self.runtime.session.outbox, self.runtime.connection.transport
        return not (self.outbound.unsent or outbox.messages or inbox.backlog_bytes)

    def may_wait_until(self) -> float:
        """Return when results are to leave that wait for those of what is about to run."""
        self.runtime.timers.arm_late()  # That may take long.
        return self.outbound.since + LINGER_S if self.outbound.unsent else 0.0

    def wake_main(self) -> None:
        """End the main thread's wait: a message to our own inbox."""
        self.runtime.connection.wake_reader()

    @abstractmethod
    def load_code(self, identity: bytes) -> Any:
        """Return a class by its id."""

    @abstractmethod
    def tell_failure(self, label: str, error: BaseException) -> None:
        """Say what user code has raised where nobody waits for what comes of it."""

    @abstractmethod
    def show_held(self, resources: Mapping[str, int], gpus: list[str]) -> None:
        """Let user code see the CPUs and GPUs that a task or an actor was given."""

    @abstractmethod
    def linger(self, stretch: Stretch | None = None, *, more: bool = False) -> None:
        """A call has ended: send results if they have waited long enough.

        Args:
            stretch: that of the calling thread, closed when it is as old.
            more: whether something follows that is not in the queue.
        """

    @abstractmethod
    def run_exit_functions(self) -> None:
        """Run what user code has registered for the end of the process, if this is that."""

    @abstractmethod
    def passes_on(self, error: BaseException) -> bool:
        """Whether what has left a method, and is no Exception, is meant for the whole process."""

    @abstractmethod
    def crash(self, status: int) -> None:
        """Code of its only actor or task has ended the process, as in a crash (any thread)."""

    @abstractmethod
    def leave(self, reason: str) -> None:
        """The process's only actor has ended: so does the process (any thread)."""
