"""Every exception that zray raises, in four families by who is to blame.

What    ZrayError
        ├── UserError                   your code or your call is at fault
        │   ├── TaskError               your task or method raised; the remote traceback is attached
        │   ├── OptionError             also a ValueError: a wrong, unknown or refused option
        │   │   ├── OptionTypeError     also a TypeError
        │   │   ├── SessionExistsError  also a RuntimeError
        │   │   └── RuntimeEnvSetupError
        │   │       └── RuntimeEnvTypeError  also a TypeError
        │   ├── SerializationError      also a TypeError: a value cannot be pickled or unpickled
        │   ├── UnschedulableError      also a ValueError: no node can ever run it
        │   │   ├── TaskUnschedulableError
        │   │   ├── ActorUnschedulableError
        │   │   └── UnknownResourceError
        │   ├── ForkedProcessError      zray was used in a child made by os.fork
        │   ├── NotInitializedError     zray.init has not been called
        │   ├── ReentrantWaitError      a finalizer waits for what it has interrupted
        │   ├── LoopWaitError           a callback waits for what its own loop has to bring
        │   ├── DeadlockError           an actor waits for a call to itself
        │   ├── NameTakenError          also a ValueError: an actor of that name lives
        │   └── ActorNotFoundError      also a ValueError: no actor of that name lives
        ├── ClusterError                the machines failed; see `retryable`
        │   ├── WorkerCrashedError
        │   ├── ActorError
        │   │   ├── ActorDiedError
        │   │   │   ├── ActorPlacementGroupRemovedError
        │   │   │   └── ReplayError         a journaled actor cannot be brought back
        │   │   └── ActorUnavailableError
        │   ├── TaskCancelledError
        │   ├── TaskPlacementGroupRemovedError
        │   ├── GetTimeoutError         also a TimeoutError
        │   ├── PendingCallsLimitError
        │   ├── ObjectLostError
        │   │   ├── OwnerDiedError
        │   │   └── ObjectFreedError
        │   ├── ObjectStoreFullError
        │   │   └── OutOfDiskError
        │   ├── OutOfMemoryError        also a MemoryError
        │   ├── CollectiveError         a rank of a collective group is lost
        │   ├── NodeDiedError
        │   ├── NodeStartError          also a ConnectionError
        │   ├── SecurityError
        │   └── GcsError
        │       ├── GcsCompactedError
        │       ├── GcsUnavailableError
        │       ├── GcsFencedError
        │       └── GcsSessionLostError
        ├── ProtocolError               bytes on a socket break the protocol
        │   ├── LocalProtocolError      we were about to send them
        │   └── RemoteProtocolError     a peer sent them
        └── InternalError               a bug in zray, with the story of the thing it happened to
Never   imports more of zray than exception_fields, or loses a field when pickled: a class takes its
        message first and every other field by keyword with a default.
"""

from __future__ import annotations

from typing import Any, ClassVar

from ._exception_fields import by_rays_name, mix, one_line, user_traceback


class ZrayError(Exception):
    """Root of every exception that zray itself raises.

    Who acts: see the family. What to do: catch this class to catch all of zray's errors at once.
    """

    def __init__(self, message: str = "") -> None:
        """Keep `message`, which says what happened, where, why and what to do."""
        super().__init__(message)

    __getattr__ = by_rays_name

    def __reduce__(self) -> tuple[Any, ...]:
        """Rebuild from the message, then restore every field.

        OSError, an ancestor of GetTimeoutError, has one that drops fields of two arguments.
        """
        return (type(self), self.args, self.__dict__)


# ------------------------------------------------------------------------------------------- user


class UserError(ZrayError):
    """Your code raised, or you asked zray for something that it cannot do.

    Who acts: the author of the program. What to do: fix the call that the message names; a retry
    without a change fails in the same way.
    """


class TaskError(UserError):
    """A task or an actor method raised an exception; its remote traceback is attached.

    Who acts: the author of the function. What to do: read the traceback, whose innermost frames
    are yours; catch either TaskError or the type that the function raised, because what `get`
    raises is both (see `as_instanceof_cause`).
    """

    def __init__(
        self,
        summary: str = "",
        *,
        function_name: str = "",
        traceback_text: str = "",
        cause: BaseException | None = None,
        pid: int = 0,
        node_id: str = "",
    ) -> None:
        """Describe one failed call.

        Args:
            summary: the exception in one line, such as "ValueError: bad shape".
            function_name: qualified name of the function or method that raised.
            traceback_text: the remote traceback, formatted, without frames of zray.
            cause: the exception itself, or None where it cannot be pickled.
            pid: process id of the worker that ran the call.
            node_id: hexadecimal id of that worker's node.
        """
        super().__init__(summary)
        self.summary = summary
        self.function_name = function_name
        self.traceback_text = traceback_text
        self.cause = cause
        self.pid = pid
        self.node_id = node_id

    @classmethod
    def from_exception(
        cls, error: BaseException, *, function_name: str, pid: int, node_id: str
    ) -> TaskError:
        """Wrap `error` where it was caught, with its traceback reduced to the user's frames.

        An error that is a TaskError already (a nested task failed and `get` raised it here) keeps
        its own cause, so that the type the user catches is the innermost one at any depth.
        """
        if isinstance(error, TaskError):
            # Itself, as the user's exception may have fields of these names.
            report: TaskError = vars(error).get("task_error", error)
            summary, cause = report.summary, report.cause
        else:
            summary, cause = one_line(error), error
        return cls(
            summary,
            function_name=function_name,
            traceback_text=user_traceback(error),
            cause=cause,
            pid=pid,
            node_id=node_id,
        )

    def without_cause(self, reason: str) -> TaskError:
        """Return a copy that tells of an exception which itself can't be had.

        Args:
            reason: why it could not be pickled, or not be unpickled. A note of the copy says it,
                and its cause, a SerializationError.
        """
        text = f"The exception object itself did not reach you ({reason})"
        copy = TaskError(
            self.summary,
            function_name=self.function_name,
            traceback_text=self.traceback_text,
            cause=SerializationError(text),
            pid=self.pid,
            node_id=self.node_id,
        )
        copy.add_note(f"{text}. Its class and modules must be importable here as they were there.")
        return copy

    def as_instanceof_cause(self) -> TaskError:
        """Return an error that is both a TaskError and an instance of the cause's own class.

        `except ValueError` and `except TaskError` then both catch it. It is the plain TaskError
        where a mixed class is of no use (the cause is one of zray's own errors), would do harm
        (SystemExit would end the caller without a word) or cannot be made.
        """
        cause = self.cause
        both = SerializationError, TaskCancelledError
        is_ours = isinstance(cause, ZrayError) and not isinstance(cause, both)
        if cause is None or is_ours or isinstance(cause, (SystemExit, GeneratorExit)):
            return self
        try:
            mixed: TaskError = mix(self, cause)
        except TypeError:  # It can't have subclasses, or its memory layout allows no second base.
            return self
        return mixed

    def __str__(self) -> str:
        """The headline, then the remote traceback."""
        where = f" (pid {self.pid}, node {self.node_id[:8]})" if self.pid else ""
        headline = f"{self.function_name or 'a task'}{where} raised {self.summary}"
        return f"{headline}\n\n{self.traceback_text}" if self.traceback_text else headline


class OptionError(UserError, ValueError):
    """An option is unknown, has a wrong value, or is one that this release does not offer.

    Who acts: the author of the call. What to do: change or drop the option that the message names.
    """

    def __init__(self, message: str = "", *, option: str = "") -> None:
        """Name the offending `option` beside the message."""
        super().__init__(message)
        self.option = option


class OptionTypeError(OptionError, TypeError):
    """An option has a value of a type that it can't have.

    Who acts: the author of the call. What to do: write what the message asks for.
    """


class SessionExistsError(OptionError, RuntimeError):
    """This process has a session already.

    Who acts: the author of the program. What to do: call zray.shutdown() first, or pass
    ignore_reinit_error=True to zray.init().
    """


class RuntimeEnvSetupError(OptionError):
    """What a runtime_env asks for is not offered here, or could not be made where work was to run.

    Who acts: the author of the runtime_env. What to do: read what the installer has said, which is
    in the message; mend the requirements, or whatever kept the node from reaching its index.
    """


class RuntimeEnvTypeError(RuntimeEnvSetupError, TypeError):
    """A part of a runtime_env is of a type that it can't have.

    Who acts: the author of the runtime_env. What to do: write what the message asks for.
    """


class SerializationError(UserError, TypeError):
    """A function, argument, result or exception cannot be pickled, or not be unpickled there.

    Who acts: the author of the value. What to do: leave out what cannot travel (locks, sockets,
    open files), create it inside the task, or run zray.util.inspect_serializability to find it.
    """


class UnschedulableError(UserError, ValueError):
    """The node could never meet the resources asked for, even idle, and no other one can join.

    Who acts: the author of the call, or who runs the node. What to do: ask for less, or start a
    node that has enough.
    """

    def __init__(
        self,
        message: str = "",
        *,
        request: dict[str, float] | None = None,
        capacity: dict[str, float] | None = None,
    ) -> None:
        """Describe what was asked for and what there is.

        Args:
            message: what cannot run and which resource is short.
            request: the resources asked for, by name, in whole units.
            capacity: what the best node has in total, by name, in whole units.
        """
        super().__init__(message)
        self.request = dict(request or {})
        self.capacity = dict(capacity or {})


class TaskUnschedulableError(UnschedulableError):
    """A task asks for more than the node has, or for a node or bundle that there is not.

    Who acts: the author of the task. What to do: lower its num_cpus, num_gpus, memory or resources.
    """


class ActorUnschedulableError(UnschedulableError):
    """An actor asks for more than the node has, or for a node or bundle that there is not.

    Who acts: the author of the actor. What to do: lower its num_cpus, num_gpus, memory or
    resources.
    """


class UnknownResourceError(UnschedulableError):
    """A custom resource is asked for that no node offers under that name.

    Who acts: the author of the call. What to do: correct the name, or offer the resource with
    zray.init(resources={...}) or `zray-node start --resources`.
    """


class ForkedProcessError(UserError):
    """zray was used in a child process made by os.fork from a process that uses zray.

    Who acts: the author of the program. What to do: call zray.init in the child first, or start the
    child with the "spawn" method; sockets and threads of the parent do not survive a fork.
    """


class NotInitializedError(UserError):
    """The call needs a running session, and there is none in this process.

    Who acts: the author of the program. What to do: call zray.init first, or again after shutdown.
    """


class ReentrantWaitError(UserError):
    """A finalizer or a signal's handler waits for zray in the middle of zray's own work.

    Who acts: the author of the finalizer or handler. What to do: call .remote() there and leave the
    waiting to the program; the thread can't go on with what would end the wait.
    """


class LoopWaitError(UserError):
    """A callback or method that runs in the program's own loop waits for zray without a timeout.

    Who acts: the author of the callback or method. What to do: `await` the ref, or take its value
    in a callback of ref.add_done_callback(); a wait there would stop the loop, which has to bring
    what is awaited.
    """


class DeadlockError(UserError):
    """A method waits for a call to its own actor, which runs one call at a time.

    Who acts: the author of the method. What to do: call the method on `self`, return the ObjectRef
    without waiting, or make the actor async.
    """


class NameTakenError(UserError, ValueError):
    """An actor (or a placement group) of this name lives in the namespace already.

    Who acts: the author of the call. What to do: take another name, or pass get_if_exists=True to
    be given the one that lives.
    """

    def __init__(self, message: str = "", *, name: str = "", namespace: str = "") -> None:
        """Name the actor's `name` and `namespace` beside the message."""
        super().__init__(message)
        self.name = name
        self.namespace = namespace


class ActorNotFoundError(UserError, ValueError):
    """No actor of this name lives in the namespace.

    Who acts: the author of the call. What to do: check the spelling and the namespace; an actor
    that is not detached ends with the driver that made it.
    """

    def __init__(self, message: str = "", *, name: str = "", namespace: str = "") -> None:
        """Name the `name` and `namespace` that were looked for beside the message."""
        super().__init__(message)
        self.name = name
        self.namespace = namespace


# ---------------------------------------------------------------------------------------- cluster


class ClusterError(ZrayError):
    """A process, a node or the cluster failed, or is out of some means.

    Who acts: who runs the cluster, or a retry. What to do: when `retryable` is true, the same
    operation may succeed if it is tried again unchanged; when false, it cannot.
    """

    retryable: ClassVar[bool] = False


class WorkerCrashedError(ClusterError):
    """The worker process that ran the task died, and max_retries is used up.

    Who acts: the author of the task if it killed its process (segfault, os._exit), else who runs
    the machine (out of memory, signals). What to do: read the exit reason in the message, then
    retry, or raise max_retries.
    """

    retryable: ClassVar[bool] = True

    def __init__(
        self, message: str = "", *, pid: int = 0, exit_code: int | None = None, attempts: int = 0
    ) -> None:
        """Describe the last death.

        Args:
            message: what died and how.
            pid: process id of the worker.
            exit_code: its exit status; negative is the number of the signal that killed it, None
                is unknown.
            attempts: how many times the task was started.
        """
        super().__init__(message)
        self.pid = pid
        self.exit_code = exit_code
        self.attempts = attempts


class ActorError(ClusterError):
    """An actor cannot answer a call.

    Who acts: see the subclass. What to do: catch this class to handle both a dead actor and one
    that is out of reach.
    """

    def __init__(self, message: str = "", *, actor_id: str = "", reason: str = "") -> None:
        """Give the actor's id in hexadecimal, and in one line why it is dead or unreachable."""
        super().__init__(message)
        self.actor_id = actor_id
        self.reason = reason


class ActorDiedError(ActorError):
    """The actor is dead for good: killed, ended, failed in __init__, or out of restarts.

    Who acts: the author of the program. What to do: read `reason`, make a new actor, and give it
    max_restarts if it should come back by itself.
    """


class ReplayError(ActorDiedError):
    """An actor can't come back as it was.

    Who acts: the author of its class. What to do: read `reason`. A class whose outcomes depend on
    files, the network or datetime.now() needs recovery="state".
    """


class ActorPlacementGroupRemovedError(ActorDiedError):
    """The actor is dead because the placement group that it lived in was removed.

    Who acts: who removed it. What to do: make the actor in another group, or in none.
    """


class ActorUnavailableError(ActorError):
    """The actor is out of reach or restarting; the call may or may not have run.

    Who acts: the caller. What to do: call again if running twice does no harm, or set
    max_task_retries so that zray does so.
    """

    retryable: ClassVar[bool] = True


class TaskCancelledError(ClusterError):
    """The task was cancelled before it gave a result. Of one that ran `get` raises a TaskError too.

    Who acts: whoever called zray.cancel. What to do: nothing, or submit the task anew.
    """

    def __init__(self, message: str = "", *, task_id: str = "", had_begun: bool = False) -> None:
        """Name the hexadecimal `task_id` beside the message, and whether it had begun."""
        super().__init__(message)
        self.task_id, self.had_begun = task_id, had_begun


class TaskPlacementGroupRemovedError(ClusterError):
    """The task did not finish because the placement group that it is to run in was removed.

    Who acts: who removed it. What to do: get() its results before you remove the group.
    """


class GetTimeoutError(ClusterError, TimeoutError):
    """`get` gave up waiting; the task itself goes on.

    Who acts: the caller. What to do: get the same ref again, wait longer, or cancel it.
    """

    retryable: ClassVar[bool] = True

    def __init__(self, message: str = "", *, timeout_s: float = 0.0) -> None:
        """Name how long was waited, in seconds, beside the message."""
        super().__init__(message)
        self.timeout_s = timeout_s


class PendingCallsLimitError(ClusterError):
    """The actor has max_pending_calls calls of this caller waiting; this one was not sent.

    Who acts: the caller. What to do: get some of the earlier results first, then call again.
    """

    retryable: ClassVar[bool] = True

    def __init__(self, message: str = "", *, limit: int = 0) -> None:
        """Name the `limit`, in calls, beside the message."""
        super().__init__(message)
        self.limit = limit


class ObjectLostError(ClusterError):
    """Every copy of the object is gone and it cannot be made again; the message says why.

    Who acts: the caller. What to do: submit the task again, or put the value again, for a new ref.
    """

    def __init__(self, message: str = "", *, object_id: str = "") -> None:
        """Name the hexadecimal `object_id` beside the message."""
        super().__init__(message)
        self.object_id = object_id


class OwnerDiedError(ObjectLostError):
    """The process that owned the object died before its value had another home.

    Who acts: the caller. What to do: make the object in a process that outlives its readers.
    """


class ObjectFreedError(ObjectLostError):
    """The object was freed by an explicit call while a ref to it remained.

    Who acts: the author of the program. What to do: free an object only after its last use.
    """


class ObjectStoreFullError(ClusterError):
    """The shared-memory store has no room: all of it is pinned by readers, or cannot be spilled.

    Who acts: the author of the program or who runs the node. What to do: drop the refs and arrays
    that the message lists, or start the node with a larger object_store_memory.
    """

    retryable: ClassVar[bool] = True

    def __init__(
        self, message: str = "", *, wanted_bytes: int = 0, capacity_bytes: int = 0
    ) -> None:
        """Name the size of what found no room, and of the store, beside the message."""
        super().__init__(message)
        self.wanted_bytes = wanted_bytes
        self.capacity_bytes = capacity_bytes


class OutOfDiskError(ObjectStoreFullError):
    """The store is full and the disk it spills to is full as well.

    Who acts: who runs the node. What to do: free disk space or name another spill directory.
    """


class OutOfMemoryError(ClusterError, MemoryError):
    """There is no memory for a value, or a worker was killed because the machine has none left.

    Who acts: the author of the task. What to do: use less memory, run fewer at a time, or state
    memory= so that fewer are placed together.
    """

    retryable: ClassVar[bool] = True


class CollectiveError(ClusterError):
    """A rank of a collective group died or did not come, so its operation has ended for all.

    Who acts: the author of the program. What to do: call init_collective_group again in all ranks.
    """

    retryable: ClassVar[bool] = True

    def __init__(self, message: str = "", *, group_name: str = "", rank: int = -1) -> None:
        """Name the group, and the `rank` that it was lost for, beside the message."""
        super().__init__(message)
        self.group_name = group_name
        self.rank = rank


class NodeDiedError(ClusterError):
    """The node process that this driver or worker belongs to is gone.

    Who acts: who runs the node. What to do: read the node's log, start it again, and call
    zray.init again.
    """

    retryable: ClassVar[bool] = True

    def __init__(self, message: str = "", *, node_id: str = "") -> None:
        """Name the hexadecimal `node_id` beside the message."""
        super().__init__(message)
        self.node_id = node_id


class NodeStartError(ClusterError, ConnectionError):
    """A node could not be started or joined; its own last words are in the message.

    Who acts: who runs the node. What to do: mend what the message names, then start it again.
    """


class SecurityError(ClusterError):
    """Keys are missing or unsafe, or a port would stand open to strangers.

    Who acts: who runs the cluster. What to do: what the message says; no retry helps before.
    """


class GcsError(ClusterError):
    """The control store refused or could not do what was asked.

    Who acts: see the subclass. What to do: catch this class to handle all of them.
    """


class GcsCompactedError(GcsError):
    """A watch asked for changes from a revision that is no longer kept.

    Who acts: the watcher. What to do: read the whole range, then watch from the revision read.
    """

    def __init__(self, message: str = "", *, oldest_revision: int = 0) -> None:
        """Name the oldest revision that is still kept beside the message."""
        super().__init__(message)
        self.oldest_revision = oldest_revision


class GcsUnavailableError(GcsError):
    """The control store does not answer.

    Who acts: who runs the cluster. What to do: retry; if it lasts, look at the store's processes.
    """

    retryable: ClassVar[bool] = True


class GcsFencedError(GcsError):
    """The GCS has declared this life of the node dead, and does nothing for it any more.

    Who acts: the node. What to do: end its actors, then join again as a new incarnation.
    """


class GcsSessionLostError(GcsError):
    """The GCS does not know this session (any more), so a command may or may not have happened.

    Who acts: the node. What to do: join again, read what the command was to change, and repeat
    it where that is needed.
    """


# --------------------------------------------------------------------------------------- protocol


class ProtocolError(ZrayError):
    """Bytes on a socket break zray's protocol.

    Who acts: see the subclass, which says whose bytes. What to do: catch this class for both.
    """


class LocalProtocolError(ProtocolError):
    """This process was about to send a message that the protocol forbids; it was not sent.

    Who acts: the author of the code that builds the message. What to do: keep to the limits that
    the message names.
    """


class RemoteProtocolError(ProtocolError):
    """A peer sent bytes that are no message; they were dropped.

    Who acts: who runs the peer. What to do: give every process the same release of zray, and let
    nothing else speak to its sockets.
    """

    def __init__(self, message: str = "", *, peer: str = "") -> None:
        """Name the `peer`, as an address or an id, beside the message."""
        super().__init__(message)
        self.peer = peer


# --------------------------------------------------------------------------------------- internal


class InternalError(ZrayError):
    """An invariant of zray does not hold: this is a bug in zray.

    Who acts: the authors of zray. What to do: report it together with the story below the message.
    """

    def __init__(self, message: str = "", *, story: tuple[str, ...] = ()) -> None:
        """Describe the broken invariant.

        Args:
            message: what was expected and what was found.
            story: the recent events of the thing concerned, one line each, oldest first.
        """
        super().__init__(message)
        self.story = tuple(story)

    def __str__(self) -> str:
        """The message, whose bug it is, and the story."""
        lines = [f"{super().__str__()} (this is a bug in zray: please report it with this text)"]
        return "\n  ".join([*lines, *self.story])


# ---------------------------------------------------------------------------------------- no error


class ActorExit(SystemExit):
    """Ends the actor that raises it: see zray.actor.exit_actor()."""
