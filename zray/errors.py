"""The exceptions that zray raises, in four families by the source of the fault.

ZrayError
├── UserError                   your code or your call is at fault
│   ├── TaskError               a task or method raised; the remote traceback is attached
│   ├── OptionError             also a ValueError: an invalid or unsupported option
│   │   ├── OptionTypeError     also a TypeError
│   │   ├── SessionExistsError  also a RuntimeError
│   │   └── RuntimeEnvSetupError
│   │       └── RuntimeEnvTypeError  also a TypeError
│   ├── SerializationError      also a TypeError: a value cannot be pickled or unpickled
│   ├── UnschedulableError      also a ValueError: no node can ever run the task or actor
│   │   ├── TaskUnschedulableError
│   │   ├── ActorUnschedulableError
│   │   └── UnknownResourceError
│   ├── ForkedProcessError      zray was used in a forked child process
│   ├── NotInitializedError     zray.init() has not been called
│   ├── ReentrantWaitError      a finalizer or signal handler blocked inside zray
│   ├── LoopWaitError           a blocking call would stop the event loop
│   ├── DeadlockError           an actor waits for a call to itself
│   ├── StreamStalledError      a stream's reader has held up the actor's other calls
│   ├── NameTakenError          also a ValueError: a live actor has that name
│   └── ActorNotFoundError      also a ValueError: no live actor has that name
├── ClusterError                a process or node failed; see `retryable`
│   ├── WorkerCrashedError
│   ├── ActorError
│   │   ├── ActorDiedError
│   │   │   ├── ActorPlacementGroupRemovedError
│   │   │   └── ReplayError         a journaled actor cannot be recovered
│   │   │       ├── CallRecoveryError one call cannot be repeated; the actor goes on
│   │   │       └── DurabilityError a durable actor's files cannot be used
│   │   ├── UpgradeError            zray.upgrade() has failed; the old class still runs
│   │   └── ActorUnavailableError
│   ├── GatewayStoppingError    the reply of a gateway that drains
│   ├── TaskCancelledError
│   ├── TaskPlacementGroupRemovedError
│   ├── GetTimeoutError         also a TimeoutError
│   ├── DeadlineExceededError   also a TimeoutError
│   ├── PendingCallsLimitError
│   ├── ObjectLostError
│   │   ├── OwnerDiedError
│   │   └── ObjectFreedError
│   ├── ObjectStoreFullError
│   │   └── OutOfDiskError
│   ├── OutOfMemoryError        also a MemoryError
│   ├── CollectiveError         a rank of a collective group was lost
│   ├── NodeDiedError
│   ├── NodeStartError          also a ConnectionError
│   ├── SecurityError
│   └── GcsError
│       ├── GcsCompactedError
│       ├── GcsUnavailableError
│       ├── GcsFencedError
│       └── GcsSessionLostError
├── ProtocolError               a message violates the wire protocol
│   ├── LocalProtocolError      this process tried to send it
│   └── RemoteProtocolError     a peer sent it
└── InternalError               a bug in zray
"""

from typing import Any, ClassVar

from .serialization.exception_fields import (
    get_ray_field,
    mix,
    one_line,
    ray_arguments,
    user_traceback,
)


class ZrayError(Exception):
    """The base class of all exceptions that zray raises.

    Who acts: it depends on the subclass. What to do: catch this class to handle any zray error.
    """

    def __init__(self, message: str = "") -> None:
        """Store a message that says what happened, why, and what to do.

        To survive pickling, every subclass takes the message first and all other fields as keywords
        with defaults.
        """
        super().__init__(message)

    __getattr__ = get_ray_field

    def __reduce__(self) -> tuple[Any, ...]:
        """Rebuild the error from its message, and then restore every field.

        This overrides OSError.__reduce__, which GetTimeoutError would inherit and which can drop
        fields.
        """
        return (type(self), self.args, self.__dict__)


# ------------------------------------------------------------------------------------------- user


class UserError(ZrayError):
    """Your code raised an exception, or made a request that zray cannot fulfill.

    Who acts: the program's author. What to do: fix the call that the message names. Retrying it
    unchanged fails in the same way.
    """


@ray_arguments(
    "function_name", "traceback_str", "cause", "proctitle", "pid", "ip", "actor_repr", "actor_id"
)
class TaskError(UserError):
    """A task or actor method raised an exception. The remote traceback is attached.

    Who acts: the function's author. What to do: read the remote traceback. You can catch either
    TaskError or the original exception type, because `get` raises an instance of both.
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
        """Describe a failed task or call.

        Args:
            summary: the exception in one line, such as "ValueError: bad shape".
            function_name: the qualified name of the function or method that raised.
            traceback_text: the formatted remote traceback, without zray's frames.
            cause: the original exception, or None if it cannot be pickled.
            pid: the process id of the worker.
            node_id: the hexadecimal id of the worker's node.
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
        """Wrap a caught exception, with its traceback reduced to the user's frames.

        If `error` is already a TaskError, from a nested task, the new error keeps its cause. The
        caller can therefore catch the innermost exception type at any depth.
        """
        if isinstance(error, TaskError):
            # Read the plain TaskError: the user's exception may shadow these fields.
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
        """Return a copy for the case that the original exception cannot be transferred.

        Args:
            reason: the reason why pickling or unpickling failed. It appears in a note and in the
                copy's cause, which is a SerializationError.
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
        """Return an error that is an instance of both TaskError and the cause's class.

        Both `except ValueError` and `except TaskError` then catch it. The plain TaskError is
        returned if the cause is one of zray's own errors, if it would silently end the caller
        (SystemExit), or if the classes cannot be combined.
        """
        cause = self.cause
        mixable = SerializationError, TaskCancelledError
        is_zray_error = isinstance(cause, ZrayError) and not isinstance(cause, mixable)
        if cause is None or is_zray_error or isinstance(cause, (SystemExit, GeneratorExit)):
            return self
        try:
            mixed: TaskError = mix(self, cause)
        except TypeError:  # The class is final, or its memory layout conflicts.
            return self
        return mixed

    def __str__(self) -> str:
        location = f" (pid {self.pid}, node {self.node_id[:8]})" if self.pid else ""
        headline = f"{self.function_name or 'a task'}{location} raised {self.summary}"
        return f"{headline}\n\n{self.traceback_text}" if self.traceback_text else headline


class OptionError(UserError, ValueError):
    """An option is unknown, has an invalid value, or is not supported by this release.

    Who acts: the program's author. What to do: change or remove the option that the message names.
    """

    def __init__(self, message: str = "", *, option: str = "") -> None:
        super().__init__(message)
        self.option = option


class OptionTypeError(OptionError, TypeError):
    """An option has a value of the wrong type.

    Who acts: the program's author. What to do: pass the type that the message names.
    """


class SessionExistsError(OptionError, RuntimeError):
    """This process already has a zray session.

    Who acts: the program's author. What to do: call zray.shutdown() first, or pass
    ignore_reinit_error=True to zray.init().
    """


@ray_arguments("error_message")
class RuntimeEnvSetupError(OptionError):
    """A runtime_env is not supported, or could not be set up on the node that needs it.

    Who acts: the program's author. What to do: read the installer's output in the message. Fix the
    requirements, or the node's access to the package index.
    """


class RuntimeEnvTypeError(RuntimeEnvSetupError, TypeError):
    """A field of a runtime_env has the wrong type.

    Who acts: the program's author. What to do: pass the type that the message names.
    """


class SerializationError(UserError, TypeError):
    """A function, argument, result or exception cannot be pickled or unpickled.

    Who acts: the program's author. What to do: create unpicklable objects (locks, sockets, open
    files) inside the task. zray.util.inspect_serializability() finds them.
    """


@ray_arguments("error_message")
class UnschedulableError(UserError, ValueError):
    """The node cannot provide the requested resources even when idle, and no other can join.

    Who acts: the program's author or the operator. What to do: request fewer resources, or start a
    larger node.
    """

    def __init__(
        self,
        message: str = "",
        *,
        request: dict[str, float] | None = None,
        capacity: dict[str, float] | None = None,
    ) -> None:
        """Describe the request and the capacity.

        Args:
            message: the task or actor, and the resource that is insufficient.
            request: the requested resources by name, in whole units.
            capacity: the total resources of the best node by name, in whole units.
        """
        super().__init__(message)
        self.request = dict(request or {})
        self.capacity = dict(capacity or {})


class TaskUnschedulableError(UnschedulableError):
    """A task requests more resources than the node has, or a node or bundle that does not exist.

    Who acts: the program's author. What to do: lower num_cpus, num_gpus, memory or resources.
    """


class ActorUnschedulableError(UnschedulableError):
    """An actor requests more resources than the node has, or a node or bundle that does not exist.

    Who acts: the program's author. What to do: lower num_cpus, num_gpus, memory or resources.
    """


class UnknownResourceError(UnschedulableError):
    """No node offers the requested custom resource.

    Who acts: the program's author. What to do: correct the name, or declare the resource with
    zray.init(resources={...}) or `zray-node start --resources`.
    """


class ForkedProcessError(UserError):
    """A forked child process tried to use its parent's zray session.

    Who acts: the program's author. What to do: call zray.init() in the child first, or use the
    "spawn" start method. The parent's sockets and threads do not survive a fork.
    """


class NotInitializedError(UserError):
    """The call needs a zray session, and this process has none.

    Who acts: the program's author. What to do: call zray.init(), and call it again after shutdown.
    """


class ReentrantWaitError(UserError):
    """A finalizer or signal handler interrupted zray and then made a blocking zray call.

    Who acts: the program's author. What to do: only call .remote() there, and wait for the result
    in the main program. The interrupted thread cannot do the work that would end the wait.
    """


class LoopWaitError(UserError):
    """Code that runs in the program's event loop made a blocking zray call without a timeout.

    Who acts: the program's author. What to do: `await` the ref, or use ref.add_done_callback().
    Blocking would stop the loop that has to deliver the result.
    """


class DeadlockError(UserError):
    """An actor waits for a call to itself, or actors wait for each other in a cycle.

    Who acts: the program's author. What to do: call the method on `self`, return the ObjectRef
    without waiting, or await it in an async actor. Let the waits between actors go one way.
    """


class StreamStalledError(UserError):
    """An actor has ended a stream whose reader took no item while other calls were waiting.

    Who acts: the program's author. What to do: read the stream without long pauses, close one that
    is no longer needed, or raise stall_timeout in @zray.method.
    """


@ray_arguments("error_message")
class NameTakenError(UserError, ValueError):
    """A live actor or placement group in the namespace already has this name.

    Who acts: the program's author. What to do: choose another name, or pass get_if_exists=True to
    get the existing actor.
    """

    def __init__(self, message: str = "", *, name: str = "", namespace: str = "") -> None:
        super().__init__(message)
        self.name = name
        self.namespace = namespace


@ray_arguments("error_message")
class ActorNotFoundError(UserError, ValueError):
    """No live actor in the namespace has this name.

    Who acts: the program's author. What to do: check the name and the namespace. An actor that is
    not detached exits with the driver that created it.
    """

    def __init__(self, message: str = "", *, name: str = "", namespace: str = "") -> None:
        super().__init__(message)
        self.name = name
        self.namespace = namespace


# ---------------------------------------------------------------------------------------- cluster


class ClusterError(ZrayError):
    """A process, a node or the cluster failed or ran out of a resource.

    Who acts: the operator, or the caller by retrying. What to do: check `retryable`. If it is true,
    the same operation may succeed when it is repeated.
    """

    retryable: ClassVar[bool] = False


class WorkerCrashedError(ClusterError):
    """The worker that ran the task died, and the task has no retries left.

    Who acts: the task's author if it crashed the process (segfault, os._exit), and otherwise the
    operator (out of memory, signals). What to do: read the exit reason in the message, and then
    retry or increase max_retries.
    """

    retryable: ClassVar[bool] = True

    def __init__(
        self, message: str = "", *, pid: int = 0, exit_code: int | None = None, attempts: int = 0
    ) -> None:
        """Describe the last failed attempt.

        Args:
            message: the task, and how its worker died.
            pid: the process id of the worker.
            exit_code: the worker's exit status, the negated signal number if it was killed, or None
                if unknown.
            attempts: the number of times that the task was started.
        """
        super().__init__(message)
        self.pid = pid
        self.exit_code = exit_code
        self.attempts = attempts


@ray_arguments("actor_id", "error_msg", "actor_init_failed", "preempted")
class ActorError(ClusterError):
    """An actor cannot complete a call.

    Who acts: it depends on the subclass. What to do: catch this class to handle both dead and
    unreachable actors.
    """

    def __init__(self, message: str = "", *, actor_id: str = "", reason: str = "") -> None:
        """Store the actor's hexadecimal id and a one-line reason."""
        super().__init__(message)
        self.actor_id = actor_id
        self.reason = reason


@ray_arguments("cause")
class ActorDiedError(ActorError):
    """The actor is dead: it was killed, exited, failed in __init__ or ran out of restarts.

    Who acts: the program's author. What to do: read `reason` and create a new actor. Set
    max_restarts if it should restart automatically.
    """

    _last_accepted: dict[bytes, int] | None = None
    """If a program has stopped serving the actor in an orderly way: the number of each caller's
    last call that the actor had accepted. Later calls have not run."""
    _interrupted: list[str] | None = None
    """If the actor has ended itself: the ids of the calls that were running."""


class ReplayError(ActorDiedError):
    """The state of a journaled actor cannot be recovered.

    Who acts: the class's author. What to do: read `reason`. If the class's results depend on files,
    the network or datetime.now(), read those in zray.step(), or use recovery="state".
    """


class CallRecoveryError(ReplayError):
    """A call keeps killing its worker, or can't get or send the same when it runs again.

    Only this call has failed: unlike after any other ReplayError, the journaled actor goes on.

    Who acts: the class's author. What to do: read `reason`, and check what the call has sent to
    other actors, which is not undone. Take values that may differ from zray.step(). If a retried
    task may call a method again, declare that with @zray.method(deduplicate=False).
    """


class DurabilityError(ReplayError):
    """A durable actor's files are locked, damaged or unsafe, or its disk is full or failing.

    Who acts: the operator. What to do: remove the cause that the message names, and create the
    actor again. The files were left as they were, with the state behind every reply.
    """


class ActorPlacementGroupRemovedError(ActorDiedError):
    """The actor died because its placement group was removed.

    Who acts: the program that removed the group. What to do: create the actor in another group, or
    without one.
    """


class UpgradeError(ActorError):
    """zray.upgrade() has failed. The actor goes on with its old class and its state.

    Who acts: the class's author. What to do: fix the error in the message, and upgrade again.
    """


@ray_arguments("error_message", "actor_id")
class ActorUnavailableError(ActorError):
    """The actor is unreachable or restarting. The call may or may not have run.

    Who acts: the caller. What to do: if the call is idempotent, repeat it, or set max_task_retries
    so that zray does.
    """

    retryable: ClassVar[bool] = True


class GatewayStoppingError(ClusterError):
    """A gateway is stopping. It has refused a call, which has not run, or has ended a stream.

    Who acts: the gateway's client. What to do: repeat the call after the gateway has restarted, or
    at another gateway.
    """

    retryable: ClassVar[bool] = True


@ray_arguments("task_id", "error_message")
class TaskCancelledError(ClusterError):
    """The task was cancelled before it finished. If it had started, the error is also a TaskError.

    Who acts: the caller of zray.cancel(). What to do: nothing, or submit the task again.
    """

    def __init__(self, message: str = "", *, task_id: str = "", had_begun: bool = False) -> None:
        """Store the task's hexadecimal id and whether it had started."""
        super().__init__(message)
        self.task_id, self.had_begun = task_id, had_begun


class TaskPlacementGroupRemovedError(ClusterError):
    """The task did not finish because its placement group was removed.

    Who acts: the program that removed the group. What to do: get() the results before removing it.
    """


class GetTimeoutError(ClusterError, TimeoutError):
    """`get` timed out. The task keeps running.

    Who acts: the caller. What to do: get the same ref again, use a longer timeout, or cancel it.
    """

    retryable: ClassVar[bool] = True

    def __init__(self, message: str = "", *, timeout_s: float = 0.0) -> None:
        super().__init__(message)
        self.timeout_s = timeout_s


class DeadlineExceededError(ClusterError, TimeoutError):
    """A task or call did not finish within its `timeout`, or within that of its caller.

    Work that had not started never runs. Work that had started is cancelled, and may have had some
    or all of its effects.

    Who acts: the caller. What to do: give up the request, or retry it if that does no harm.
    """

    retryable: ClassVar[bool] = True


class PendingCallsLimitError(ClusterError):
    """The call was not sent, because this caller already has max_pending_calls calls pending.

    Who acts: the caller. What to do: wait for some earlier results, and then call again.
    """

    retryable: ClassVar[bool] = True

    def __init__(self, message: str = "", *, limit: int = 0) -> None:
        super().__init__(message)
        self.limit = limit


@ray_arguments("object_ref_hex", "owner_address", "call_site")
class ObjectLostError(ClusterError):
    """All copies of the object are lost, and lineage reconstruction is impossible.

    Who acts: the caller. What to do: read the reason in the message. Submit the task or put the
    value again to get a new ref.
    """

    def __init__(self, message: str = "", *, object_id: str = "") -> None:
        super().__init__(message)
        self.object_id = object_id


class OwnerDiedError(ObjectLostError):
    """The process that owned the object died before the value was stored anywhere else.

    Who acts: the caller. What to do: create the object in a process that outlives its readers.
    """


class ObjectFreedError(ObjectLostError):
    """The object was freed explicitly while a ref to it remained.

    Who acts: the program's author. What to do: free an object only after its last use.
    """


class ObjectStoreFullError(ClusterError):
    """The object store is full, and its objects are pinned by readers or cannot be spilled.

    Who acts: the program's author or the operator. What to do: drop the refs and arrays that the
    message lists, or start the node with a larger object_store_memory.
    """

    retryable: ClassVar[bool] = True

    def __init__(
        self, message: str = "", *, wanted_bytes: int = 0, capacity_bytes: int = 0
    ) -> None:
        super().__init__(message)
        self.wanted_bytes = wanted_bytes
        self.capacity_bytes = capacity_bytes


class OutOfDiskError(ObjectStoreFullError):
    """Both the object store and the disk that it spills to are full.

    Who acts: the operator. What to do: free disk space, or choose another spill directory.
    """


class OutOfMemoryError(ClusterError, MemoryError):
    """A value does not fit in memory, or a worker was killed because the machine ran out of it.

    Who acts: the task's author. What to do: use less memory, run fewer tasks at a time, or set
    memory= so that the scheduler places fewer on one node.
    """

    retryable: ClassVar[bool] = True


class CollectiveError(ClusterError):
    """A rank of a collective group died or never joined, so the operation failed on all ranks.

    Who acts: the program's author. What to do: call init_collective_group() again on all ranks.
    """

    retryable: ClassVar[bool] = True

    def __init__(self, message: str = "", *, group_name: str = "", rank: int = -1) -> None:
        """Store the group's name and the rank that was lost."""
        super().__init__(message)
        self.group_name = group_name
        self.rank = rank


class NodeDiedError(ClusterError):
    """The node of this driver or worker has died.

    Who acts: the operator. What to do: read the node's log, restart the node, and call zray.init()
    again.
    """

    retryable: ClassVar[bool] = True

    def __init__(self, message: str = "", *, node_id: str = "") -> None:
        super().__init__(message)
        self.node_id = node_id


class NodeStartError(ClusterError, ConnectionError):
    """A node could not be started or joined. The message includes the node's last output.

    Who acts: the operator. What to do: fix the problem that the message names, and start it again.
    """


class SecurityError(ClusterError):
    """Keys are missing or unsafe, or a port would accept unauthenticated peers.

    Who acts: the operator. What to do: follow the instructions in the message. Retrying does not
    help.
    """


class GcsError(ClusterError):
    """The global control store (GCS) rejected a request or could not complete it.

    Who acts: it depends on the subclass. What to do: catch this class to handle any GCS error.
    """


class GcsCompactedError(GcsError):
    """A watch requested changes from a revision that has been compacted.

    Who acts: the watcher. What to do: read the whole range, and watch from the revision of that
    read.
    """

    def __init__(self, message: str = "", *, oldest_revision: int = 0) -> None:
        super().__init__(message)
        self.oldest_revision = oldest_revision


class GcsUnavailableError(GcsError):
    """The GCS does not respond.

    Who acts: the operator. What to do: retry. If the error persists, check the GCS processes.
    """

    retryable: ClassVar[bool] = True


class GcsFencedError(GcsError):
    """The GCS has declared this incarnation of the node dead and rejects its requests (fencing).

    Who acts: the node. What to do: stop its actors, and rejoin as a new incarnation.
    """


class GcsSessionLostError(GcsError):
    """The GCS does not know this session, so a command may or may not have been applied.

    Who acts: the node. What to do: rejoin, read the affected state, and repeat the command if
    necessary.
    """


# --------------------------------------------------------------------------------------- protocol


class ProtocolError(ZrayError):
    """A message violates zray's wire protocol.

    Who acts: the sender, which the subclass identifies. What to do: catch this class to handle both
    cases.
    """


class LocalProtocolError(ProtocolError):
    """This process tried to send an invalid message, which was not sent.

    Who acts: the author of the code that builds the message. What to do: respect the limits that
    the error names.
    """


class RemoteProtocolError(ProtocolError):
    """A peer sent an invalid message, which was dropped.

    Who acts: the peer's operator. What to do: run the same zray release in every process, and keep
    other programs off zray's sockets.
    """

    def __init__(self, message: str = "", *, peer: str = "") -> None:
        """Store the peer's address or id."""
        super().__init__(message)
        self.peer = peer


# --------------------------------------------------------------------------------------- internal


@ray_arguments("client_exc", "traceback_str")
class InternalError(ZrayError):
    """An internal invariant was violated. This is a bug in zray.

    Who acts: zray's maintainers. What to do: report the error with the event history that follows
    the message.
    """

    def __init__(self, message: str = "", *, story: tuple[str, ...] = ()) -> None:
        """Describe the violated invariant.

        Args:
            message: the expected and the actual state.
            story: the recent events of the affected entity, one line each, oldest first.
        """
        super().__init__(message)
        self.story = tuple(story)

    def __str__(self) -> str:
        lines = [f"{super().__str__()} (this is a bug in zray: please report it with this text)"]
        return "\n  ".join([*lines, *self.story])


# ----------------------------------------------------------------------------------- control flow


class ActorExit(SystemExit):
    """Raised by zray.actor.exit_actor() to exit the current actor."""
