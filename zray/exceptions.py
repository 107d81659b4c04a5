"""zray's exceptions, under both their own names and Ray's.

Each of Ray's names is an alias of the matching class in zray.errors, so existing ``except`` clauses
keep working. A name that has no counterpart raises AttributeError with the reason.
"""

from typing import NoReturn

from zray.errors import (
    ActorDiedError,
    ActorError,
    ActorExit,
    ActorNotFoundError,
    ActorPlacementGroupRemovedError,
    ActorUnavailableError,
    ActorUnschedulableError,
    CallRecoveryError,
    ClusterError,
    CollectiveError,
    DeadlineExceededError,
    DeadlockError,
    DurabilityError,
    ForkedProcessError,
    GatewayStoppingError,
    GcsCompactedError,
    GcsError,
    GcsFencedError,
    GcsSessionLostError,
    GcsUnavailableError,
    GetTimeoutError,
    InternalError,
    LocalProtocolError,
    LoopWaitError,
    NameTakenError,
    NodeDiedError,
    NodeStartError,
    NotInitializedError,
    ObjectFreedError,
    ObjectLostError,
    ObjectStoreFullError,
    OptionError,
    OptionTypeError,
    OutOfDiskError,
    OutOfMemoryError,
    OwnerDiedError,
    PendingCallsLimitError,
    ProtocolError,
    ReentrantWaitError,
    RemoteProtocolError,
    ReplayError,
    RuntimeEnvSetupError,
    RuntimeEnvTypeError,
    SecurityError,
    SerializationError,
    SessionExistsError,
    StreamStalledError,
    TaskCancelledError,
    TaskError,
    TaskPlacementGroupRemovedError,
    TaskUnschedulableError,
    UnknownResourceError,
    UnschedulableError,
    UpgradeError,
    UserError,
    WorkerCrashedError,
    ZrayError,
)

RayError = ZrayError
RayTaskError = TaskError
RayActorError = ActorError
RaySystemError = InternalError
ActorAlreadyExistsError = NameTakenError
ActorHandleNotFoundError = ActorNotFoundError
ActorPlacementGroupRemoved = ActorPlacementGroupRemovedError
AsyncioActorExit = ActorExit
LocalRayletDiedError = NodeDiedError
RpcError = GcsUnavailableError
TaskPlacementGroupRemoved = TaskPlacementGroupRemovedError
PendingCallsLimitExceeded = PendingCallsLimitError
UnserializableException = SerializationError
OufOfBandObjectRefSerializationException = SerializationError  # Ray's spelling.
# zray has one class for all lost objects. The message gives the reason.
ObjectFetchTimedOutError = ObjectLostError
ObjectReconstructionFailedError = ObjectLostError
ObjectReconstructionFailedMaxAttemptsExceededError = ObjectLostError
ObjectReconstructionFailedLineageEvictedError = ObjectLostError
# Keys are zray's only form of authentication.
AuthenticationError = SecurityError
# Freeing an object that still has references is a bug in zray.
ReferenceCountingAssertionError = InternalError

_NOT_HERE = {
    "CrossLanguageError": "zray runs Python only",
    "ObjectRefStreamEndOfStreamError": "a generator of refs ends with StopIteration",
    "PlasmaObjectNotAvailable": "a lost object raises ObjectLostError",
    "StreamingGeneratorReplayInconsistentError": "a retried generator is not compared",
    "RayChannelError": "zray has no compiled graphs",
    "RayChannelTimeoutError": "zray has no compiled graphs",
    "RayCgraphCapacityExceeded": "zray has no compiled graphs",
    "RayDirectTransportError": "zray has no device-to-device transport",
}

__all__ = [
    "ActorAlreadyExistsError",
    "ActorDiedError",
    "ActorError",
    "ActorHandleNotFoundError",
    "ActorNotFoundError",
    "ActorPlacementGroupRemoved",
    "ActorPlacementGroupRemovedError",
    "ActorUnavailableError",
    "ActorUnschedulableError",
    "AsyncioActorExit",
    "AuthenticationError",
    "CallRecoveryError",
    "ClusterError",
    "CollectiveError",
    "DeadlineExceededError",
    "DeadlockError",
    "DurabilityError",
    "ForkedProcessError",
    "GatewayStoppingError",
    "GcsCompactedError",
    "GcsError",
    "GcsFencedError",
    "GcsSessionLostError",
    "GcsUnavailableError",
    "GetTimeoutError",
    "InternalError",
    "LocalProtocolError",
    "LocalRayletDiedError",
    "LoopWaitError",
    "NameTakenError",
    "NodeDiedError",
    "NodeStartError",
    "NotInitializedError",
    "ObjectFetchTimedOutError",
    "ObjectFreedError",
    "ObjectLostError",
    "ObjectReconstructionFailedError",
    "ObjectReconstructionFailedLineageEvictedError",
    "ObjectReconstructionFailedMaxAttemptsExceededError",
    "ObjectStoreFullError",
    "OptionError",
    "OptionTypeError",
    "OufOfBandObjectRefSerializationException",
    "OutOfDiskError",
    "OutOfMemoryError",
    "OwnerDiedError",
    "PendingCallsLimitError",
    "PendingCallsLimitExceeded",
    "ProtocolError",
    "RayActorError",
    "RayError",
    "RaySystemError",
    "RayTaskError",
    "ReentrantWaitError",
    "ReferenceCountingAssertionError",
    "RemoteProtocolError",
    "ReplayError",
    "RpcError",
    "RuntimeEnvSetupError",
    "RuntimeEnvTypeError",
    "SecurityError",
    "SerializationError",
    "SessionExistsError",
    "StreamStalledError",
    "TaskCancelledError",
    "TaskError",
    "TaskPlacementGroupRemoved",
    "TaskPlacementGroupRemovedError",
    "TaskUnschedulableError",
    "UnknownResourceError",
    "UnschedulableError",
    "UnserializableException",
    "UpgradeError",
    "UserError",
    "WorkerCrashedError",
    "ZrayError",
]


def __getattr__(name: str) -> NoReturn:
    """Explain why a name from Ray is missing."""
    if name in _NOT_HERE:
        raise AttributeError(f"zray.exceptions has no {name}: {_NOT_HERE[name]}", name=name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}", name=name)
