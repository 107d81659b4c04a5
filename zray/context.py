"""The runtime context: information about the current job, node, task and actor.

RuntimeContext has no state. Each method looks up its answer, so a single instance serves all
threads and coroutines.
"""

import json
import os
import time
import warnings
from collections import defaultdict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.actor import ActorHandle, exit_actor, named_handle
from zray.client import global_state
from zray.client.ray_ids import ActorID, JobID, NodeID, PlacementGroupID, TaskID, WorkerID
from zray.client.task_context import MethodFields, step_of, stepped_method
from zray.protocol import messages
from zray.protocol.accelerators import device_kind, devices_of
from zray.protocol.method_names import SHARD_SUFFIX, MethodField, client_of
from zray.protocol.runtime_env import (
    ENVIRONMENT_VARIABLE,
    GPU_VARIABLE,
    LOGGING,
    MODULES,
    PRELOAD_PATH,
    PY_EXECUTABLE_CWD,
    parts_of,
)
from zray.protocol.specs import GATEWAYS_NAMESPACE
from zray.refs import restore

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.task_context import Execution


SCRIPT_MODE, WORKER_MODE = 0, 1
"""Ray's values of ``get_runtime_context().worker.mode`` in a driver and in a worker."""


def _runtime() -> CoreWorker:
    runtime = global_state.runtime_if_ready(adopts=True)
    if runtime is None:
        raise errors.NotInitializedError("there is no runtime context before zray.init()")
    return runtime


def _runtime_unreplayable() -> CoreWorker:
    """Return the core worker, and record that the caller reads a value that replay may change."""
    runtime = _runtime()
    runtime.hooks.on_unreplayable()
    return runtime


def _warn_deprecated(replacement: str) -> None:
    warnings.warn(f"Use {replacement}() instead", DeprecationWarning, stacklevel=3)


@dataclass(frozen=True)
class GatewayClient:
    """The client of a gateway that has made a call. The gateway states it, and not the client.

    Attributes:
        key_name: the name under which the client's key was issued, or None if the gateway admits
            clients without a key.
        connection_id: the id of the client's connection. No other connection of any gateway has it.
    """

    key_name: str | None
    connection_id: str

    @property
    def gateway_id(self) -> str:
        """The id of the gateway's process, which all its connections share."""
        return self.connection_id.partition("-")[0]

    def get_gateway(self) -> ActorHandle | None:
        """Return an actor that ends with the gateway, for zray.watch().

        The result is None if the gateway has ended, or if its key has the role ``gateway``, which
        may create no actor.
        """
        return named_handle(self.gateway_id, GATEWAYS_NAMESPACE)


def _method_field() -> MethodFields:
    execution = global_state.execution()
    return stepped_method.get() if execution is None else execution.method


def _client_in(method: MethodField) -> GatewayClient | None:
    fields = client_of(method)
    return None if fields is None else GatewayClient(*fields)


class _Worker:
    """The attributes of Ray's worker object that libraries read."""

    @property
    def connected(self) -> bool:
        return global_state.is_initialized()

    @property
    def mode(self) -> int | None:
        if global_state.in_worker:
            return WORKER_MODE
        return SCRIPT_MODE if self.connected else None

    @property
    def current_job_id(self) -> JobID:
        return JobID(_context.get_job_id())

    @property
    def current_node_id(self) -> NodeID:
        return NodeID(_context.get_node_id())

    @property
    def worker_id(self) -> bytes:
        return bytes.fromhex(_context.get_worker_id())


class RuntimeContext:
    """Information about the job, node, task and actor that the calling code runs in.

    Ids are hexadecimal strings. In a driver, the values for tasks and actors are None.
    """

    worker = _Worker()
    """This process, as libraries written for Ray see it. Its ``mode`` is 0 in a driver."""

    # -- ids -------------------------------------------------------------------------------------

    def get_job_id(self) -> str:
        """Return the id of the current job, which is the id of its driver."""
        return _runtime().connection.job.hex()

    def get_node_id(self) -> str:
        """Return the id of the node that this process runs on."""
        return _runtime_unreplayable().connection.node.hex()

    def get_temp_dir(self) -> str:
        """Return the parent of the node's directory."""
        return os.path.dirname(_runtime_unreplayable().connection.directory)

    def get_worker_id(self) -> str:
        """Return the id of this worker or driver process."""
        return _runtime_unreplayable().connection.process.hex()

    def get_task_id(self) -> str | None:
        """Return the id of the current task or actor call, or None in a driver."""
        execution = global_state.execution()
        return None if execution is None else execution.task_id.hex()

    def get_actor_id(self) -> str | None:
        """Return the id of the current actor, or None outside an actor."""
        execution = global_state.execution()
        if execution is None or not execution.info.actor_id:
            return None
        return execution.info.actor_id.hex()

    def get_session_name(self) -> str:
        """Return the cluster's session name, which is the same for all jobs."""
        table, key = "zray", b"session_name"
        proposed = f"session_{self.get_node_id()}".encode()
        _runtime().rpc.request(messages.Kv("put", [table, key, proposed, False]))
        stored: bytes = _runtime().rpc.request(messages.Kv("get", [table, key]))
        return stored.decode()

    @property
    def job_id(self) -> JobID:
        """Deprecated. Use get_job_id()."""
        _warn_deprecated("get_job_id")
        return JobID(self.get_job_id())

    @property
    def node_id(self) -> NodeID:
        """Deprecated. Use get_node_id()."""
        _warn_deprecated("get_node_id")
        return NodeID(self.get_node_id())

    @property
    def worker_id(self) -> WorkerID:
        """Deprecated. Use get_worker_id()."""
        _warn_deprecated("get_worker_id")
        return WorkerID(self.get_worker_id())

    @property
    def task_id(self) -> TaskID | None:
        """Deprecated. Use get_task_id()."""
        _warn_deprecated("get_task_id")
        task_id = self.get_task_id()
        return None if task_id is None else TaskID(task_id)

    @property
    def actor_id(self) -> ActorID | None:
        """Deprecated. Use get_actor_id()."""
        _warn_deprecated("get_actor_id")
        actor_id = self.get_actor_id()
        return None if actor_id is None else ActorID(actor_id)

    def get_node_labels(self) -> dict[str, str]:
        """Return the labels of the node that this process runs on."""
        node_id = self.get_node_id()
        rows: list[dict[str, Any]] = _runtime().rpc.request(messages.Inspect("nodes", {}))
        return next((dict(row["Labels"]) for row in rows if row["NodeID"] == node_id), {})

    @property
    def gcs_address(self) -> str:
        """The address of this process's node, which can be passed to zray.init()."""
        return _runtime().connection.directory

    # -- names -----------------------------------------------------------------------------------

    def get_task_name(self) -> str | None:
        """Return the ``name`` option of the current task or call, or else its function's name."""
        execution = global_state.execution()
        return None if execution is None else execution.name

    def get_task_function_name(self) -> str | None:
        """Return the same value as get_task_name()."""
        return self.get_task_name()

    def get_actor_name(self) -> str | None:
        """Return the current actor's name, "" if it is unnamed, or None outside an actor."""
        execution = global_state.execution()
        if execution is None or not execution.info.actor_id:
            return None
        return execution.info.spec.name or ""

    @property
    def namespace(self) -> str:
        """The default namespace for named actors in this job."""
        return _runtime().job.namespace

    # -- callers ---------------------------------------------------------------------------------

    def get_gateway_client(self) -> GatewayClient | None:
        """Return the gateway client that has made the current call, or None for any other caller.

        Raises:
            UserError: the method has ``batch_size``, and so has several callers.
        """
        if isinstance(method := _method_field(), list):
            raise errors.UserError(
                "this method has batch_size, so each of its calls has its own client: use"
                " get_gateway_clients()"
            )
        return _client_in(method)

    def get_gateway_clients(self) -> list[GatewayClient | None]:
        """Return get_gateway_client() for each call of a batch, in the order of its arguments."""
        method = _method_field()
        return [*map(_client_in, method if isinstance(method, list) else [method])]

    # -- resources and environment ---------------------------------------------------------------

    def get_assigned_resources(self) -> dict[str, float]:
        """Return the resources of the current task or actor by name, or {} in a driver."""
        execution = global_state.execution()
        if execution is None:
            return {}
        return {name: units / 10000 for name, units in execution.info.resources.items()}

    def get_placement_group_id(self) -> str | None:
        """Return the id of the placement group of the current task or actor, or None."""
        execution = global_state.execution()
        if execution is None or execution.info.group is None:
            return None
        group: bytes = execution.info.group[0]
        return group.hex()

    @property
    def current_placement_group_id(self) -> PlacementGroupID | None:
        """Deprecated. Use get_placement_group_id()."""
        _warn_deprecated("get_placement_group_id")
        group_id = self.get_placement_group_id()
        return None if group_id is None else PlacementGroupID(group_id)

    @property
    def should_capture_child_tasks_in_placement_group(self) -> bool:
        """Whether child tasks and actors run in the current placement group by default."""
        execution = global_state.execution()
        if execution is None or execution.info.group is None:
            return False
        _group_id, _bundle_index, capture_child_tasks = execution.info.group
        return bool(capture_child_tasks)

    def get_resource_ids(self) -> dict[str, list[str]]:
        """Return the same value as get_accelerator_ids()."""
        return self.get_accelerator_ids()

    def get_accelerator_ids(self) -> dict[str, list[str]]:
        """Return the ids of the accelerators assigned to the current task or actor, by kind.

        The kinds are "GPU" and the custom resources "TPU", "HPU", "NPU", "RBLN" and "neuron_cores".
        The list of a kind is empty if no such device is assigned.
        """
        execution = global_state.execution()
        ids: defaultdict[str, list[str]] = defaultdict(list, {"GPU": []})
        if execution is None or not execution.info.gpus:
            return ids
        _runtime_unreplayable()
        for device in execution.info.gpus:
            kind = device_kind(device)
            ids[kind] = devices_of(kind, execution.info.gpus)
        return ids

    @property
    def runtime_env(self) -> dict[str, Any]:
        """The runtime environment of the current task or actor, or the job's in a driver."""
        env_vars = dict(_runtime().job.env_vars)
        parts = parts_of(env_vars)
        env_vars.pop(ENVIRONMENT_VARIABLE, None)
        env_vars.pop(GPU_VARIABLE, None)
        parts.pop(LOGGING, None)
        parts.pop(MODULES, None)
        parts.pop(PRELOAD_PATH, None)
        parts.pop(PY_EXECUTABLE_CWD, None)
        return {"env_vars": env_vars, **parts} if env_vars else parts

    def get_runtime_env_string(self) -> str:
        """Return ``runtime_env`` as JSON."""
        return json.dumps(self.runtime_env)

    # -- state -----------------------------------------------------------------------------------

    @property
    def was_current_actor_reconstructed(self) -> bool:
        """Whether the current actor has been restarted. Raises UserError outside an actor."""
        info = self._require_actor("was_current_actor_reconstructed").info
        _runtime_unreplayable()
        return info.is_restarted

    @property
    def is_replaying(self) -> bool:
        """Whether the current actor repeats a call or an ``__init__`` that had completed.

        That happens in a restart with recovery="replay", and in ``zray-node replay``. Use it to
        skip an effect outside zray, such as a send on a socket. It is False for the call that a
        crash has interrupted, in ``__zray_start__``, and in tasks and drivers.
        """
        execution = global_state.execution()
        return global_state.in_stepper if execution is None else execution.info.is_replaying

    @property
    def step_id(self) -> str | None:
        """The id of the running ``zray.step()``, or None outside a step.

        It has 32 hexadecimal digits. Each attempt of a journaled step has the same id, and no other
        step has it, so it can serve as an idempotency key. Without a journal, it is random.
        """
        step = step_of(global_state.execution())
        return None if step is None else step.id

    @property
    def progress(self) -> Any:
        """A copy of the value that the key's running method has last given to set_progress().

        It is None if that method has given none, if no method of the key runs, and outside a key.
        """
        execution = global_state.execution()
        if execution is None or execution.info.key is None:
            return None
        turns = _runtime().hooks.turns
        return None if turns is None else turns.progress_of(execution.info.key)

    @property
    def current_actor(self) -> ActorHandle:
        """A handle to the current actor. Raises UserError outside an actor."""
        info = self._require_actor("current_actor").info
        class_name = info.class_name + ("" if info.key is None else SHARD_SUFFIX)
        runtime, actor, spec = global_state.runtime(), info.actor_id, info.spec
        route = runtime.actors.own_route(info)
        handle = ActorHandle(runtime, restore(actor), class_name, spec.methods, route)
        return handle._of_key(info.key)

    def is_canceled(self) -> bool:
        """Return whether the current task or call was cancelled or has passed its deadline."""
        execution = global_state.execution()
        if execution is None:
            return False
        ends_at = execution.abandoned_at if execution.deadline is None else execution.deadline
        if not (execution.is_cancelled or time.monotonic() >= ends_at):
            return False
        _runtime_unreplayable()
        return True

    def get(self) -> dict[str, Any]:
        """Return the ids and the namespace as a dict, omitting values that are None."""
        task, actor = self.get_task_id(), self.get_actor_id()
        values = {
            "job_id": JobID(self.get_job_id()),
            "node_id": NodeID(self.get_node_id()),
            "worker_id": WorkerID(self.get_worker_id()),
            "task_id": None if task is None else TaskID(task),
            "actor_id": None if actor is None else ActorID(actor),
            "namespace": self.namespace,
        }
        return {name: value for name, value in values.items() if value is not None}

    def _require_actor(self, feature: str) -> Execution:
        execution = global_state.execution()
        if execution is None or not execution.info.actor_id:
            raise errors.UserError(f"{feature} is available only inside an actor's methods")
        return execution


_context = RuntimeContext()


def get_runtime_context() -> RuntimeContext:
    """Return the RuntimeContext, which describes the current job, node, task and actor."""
    return _context


def set_progress(value: Any) -> None:
    """Show a value to the read-only methods of the current key, until the calling method ends.

    They get a copy as ``get_runtime_context().progress``. The value is not stored: after a crash,
    the method runs again and sets it again. Outside tasks and actors this does nothing, so that a
    class can be tested without zray.

    Raises:
        UserError: the caller is a task, an actor that is no key, or a read-only method.
    """
    if (execution := global_state.execution()) is None:
        return
    if execution.info.key is None or (turns := _runtime().hooks.turns) is None:
        raise errors.UserError("set_progress() is available only in the methods of KeyedActors")
    turns.set_progress(value)


def fencing_token() -> int:
    """Return the current actor's fencing token, which starts at 1 and grows with each restart.

    Attach the token to writes to external systems, and have those systems reject a token lower than
    the highest that they have seen. This stops delayed writes from an earlier incarnation of the
    actor. The token keeps growing if the actor moves to another node, and if a durable actor
    resumes. A new actor starts at 1, even if it reuses a name.

    Raises:
        UserError: the calling thread is not running an actor method.
    """
    info = _context._require_actor("fencing_token()").info
    _runtime_unreplayable()
    return info.incarnation + 1 if info.fencing_token is None else info.fencing_token()


# exit_actor() is listed because stored pickles may name it here.
__all__ = [
    "GatewayClient",
    "RuntimeContext",
    "exit_actor",
    "fencing_token",
    "get_runtime_context",
    "set_progress",
]
