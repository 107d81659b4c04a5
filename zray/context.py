"""get_runtime_context(): what the calling code is part of.

What    RuntimeContext reads ids, names, resources and the cancel flag of the running task or actor
        call; in a driver most of them are None. fencing_token() says which life of an actor runs.
Never   keeps anything: each method looks anew, so one context serves every thread and coroutine.
"""

from __future__ import annotations

import json
import os
import warnings
from collections import defaultdict
from typing import TYPE_CHECKING, Any

from zray import _global_state, errors
from zray._ray_ids import ActorID, JobID, NodeID, PlacementGroupID, TaskID, WorkerID
from zray.actor import ActorHandle, exit_actor, restore_handle
from zray.protocol import messages
from zray.protocol.runtime_env import ENVIRONMENT_VARIABLE, GPU_VARIABLE, LOGGING, parts_of
from zray.protocol.units import device_kind, devices_of

if TYPE_CHECKING:
    from zray.client.core_worker import Runtime
    from zray.client.task_context import Execution


def _runtime() -> Runtime:
    found = _global_state.runtime_if_ready()
    if found is None:
        raise errors.NotInitializedError("there is no runtime context before zray.init()")
    return found


def _runtime_of_life() -> Runtime:
    """Return the runtime to who asks what is so in this life of an actor only."""
    found = _runtime()
    found.hooks.on_unreplayable()
    return found


def _warn(newer: str) -> None:
    warnings.warn(f"Use {newer}() instead", DeprecationWarning, stacklevel=3)


class RuntimeContext:
    """What the calling code is part of. Ids are in hexadecimal, as everywhere in zray."""

    # -- ids -------------------------------------------------------------------------------------

    def get_job_id(self) -> str:
        """Return the id of the job: that of its driver."""
        return _runtime().connection.job.hex()

    def get_node_id(self) -> str:
        """Return the id of this process's node."""
        return _runtime_of_life().connection.node.hex()

    def get_temp_dir(self) -> str:
        """Return the folder that has the directory of this process's node."""
        return os.path.dirname(_runtime_of_life().connection.directory)

    def get_worker_id(self) -> str:
        """Return the id of this process."""
        return _runtime_of_life().connection.process.hex()

    def get_task_id(self) -> str | None:
        """Return the id of the running task or actor call; None in a driver."""
        running = _global_state.execution()
        return None if running is None else running.task_id.hex()

    def get_actor_id(self) -> str | None:
        """Return the id of the actor whose method runs; None outside of actors."""
        running = _global_state.execution()
        if running is None or not running.place.actor_id:
            return None
        return running.place.actor_id.hex()

    def get_session_name(self) -> str:
        """Return a name of the cluster, the same for all who use it."""
        table, key = "zray", b"session_name"
        mine = f"session_{self.get_node_id()}".encode()
        _runtime().rpc.request(messages.KV, "put", [table, key, mine, False])
        found: bytes = _runtime().rpc.request(messages.KV, "get", [table, key])
        return found.decode()

    @property
    def job_id(self) -> JobID:
        """The same as get_job_id(), for older programs; so are the next four."""
        _warn("get_job_id")
        return JobID(self.get_job_id())

    @property
    def node_id(self) -> NodeID:
        """The same as get_node_id()."""
        _warn("get_node_id")
        return NodeID(self.get_node_id())

    @property
    def worker_id(self) -> WorkerID:
        """The same as get_worker_id()."""
        _warn("get_worker_id")
        return WorkerID(self.get_worker_id())

    @property
    def task_id(self) -> TaskID | None:
        """The same as get_task_id()."""
        _warn("get_task_id")
        found = self.get_task_id()
        return None if found is None else TaskID(found)

    @property
    def actor_id(self) -> ActorID | None:
        """The same as get_actor_id()."""
        _warn("get_actor_id")
        found = self.get_actor_id()
        return None if found is None else ActorID(found)

    def get_node_labels(self) -> dict[str, str]:
        """Return what this process's node is called by."""
        own = self.get_node_id()
        rows: list[dict[str, Any]] = _runtime().rpc.request(messages.INSPECT, "nodes", {})
        return next((dict(row["Labels"]) for row in rows if row["NodeID"] == own), {})

    @property
    def gcs_address(self) -> str:
        """Where this process's node is: zray.init(address=...) takes it."""
        return _runtime().connection.directory

    # -- names -----------------------------------------------------------------------------------

    def get_task_name(self) -> str | None:
        """Return the name of the running task or call: its option ``name``, or its function's."""
        running = _global_state.execution()
        return None if running is None else running.name

    def get_task_function_name(self) -> str | None:
        """Return the same as get_task_name()."""
        return self.get_task_name()

    def get_actor_name(self) -> str | None:
        """Return the actor's name, "" for one without; None outside of actors."""
        running = _global_state.execution()
        if running is None or not running.place.actor_id:
            return None
        return running.place.actor_name

    @property
    def namespace(self) -> str:
        """The namespace in which names are looked up here."""
        return _runtime().job.namespace

    # -- what it was given -----------------------------------------------------------------------

    def get_assigned_resources(self) -> dict[str, float]:
        """Return what the running task or actor holds, amount by resource; {} in a driver."""
        running = _global_state.execution()
        if running is None:
            return {}
        return {name: units / 10000 for name, units in running.place.resources.items()}

    def get_placement_group_id(self) -> str | None:
        """Return the id of the placement group that the task or actor runs in; None for none."""
        running = _global_state.execution()
        if running is None or running.place.group is None:
            return None
        group: bytes = running.place.group[0]
        return group.hex()

    @property
    def current_placement_group_id(self) -> PlacementGroupID | None:
        """The same as get_placement_group_id()."""
        _warn("get_placement_group_id")
        found = self.get_placement_group_id()
        return None if found is None else PlacementGroupID(found)

    @property
    def should_capture_child_tasks_in_placement_group(self) -> bool:
        """Whether what runs here has its own tasks run in its placement group."""
        running = _global_state.execution()
        if running is None or running.place.group is None:
            return False
        _group_id, _bundle_index, capture_child_tasks = running.place.group
        return bool(capture_child_tasks)

    def get_resource_ids(self) -> dict[str, list[str]]:
        """Return the same as get_accelerator_ids()."""
        return self.get_accelerator_ids()

    def get_accelerator_ids(self) -> dict[str, list[str]]:
        """Return the ids of the accelerators the running task or actor holds, by kind.

        Kinds are "GPU", and custom resources of these names: "TPU", "HPU", "NPU", "RBLN" and
        "neuron_cores". Each has a list, which is empty where nothing of it is held.
        """
        running = _global_state.execution()
        found: defaultdict[str, list[str]] = defaultdict(list, {"GPU": []})
        if running is None or not running.place.gpus:
            return found
        _runtime_of_life()
        for device in running.place.gpus:
            kind = device_kind(device)
            found[kind] = devices_of(kind, running.place.gpus)
        return found

    @property
    def runtime_env(self) -> dict[str, Any]:
        """What runs here has around it; in a driver, what zray.init(runtime_env=...) has set."""
        env_vars = dict(_runtime().job.env_vars)
        parts = parts_of(env_vars)
        env_vars.pop(ENVIRONMENT_VARIABLE, None)
        env_vars.pop(GPU_VARIABLE, None)
        parts.pop(LOGGING, None)
        return {"env_vars": env_vars, **parts} if env_vars else parts

    def get_runtime_env_string(self) -> str:
        """Return ``runtime_env`` as JSON."""
        return json.dumps(self.runtime_env)

    # -- state -----------------------------------------------------------------------------------

    @property
    def was_current_actor_reconstructed(self) -> bool:
        """Whether this actor runs for a second time, after its process died.

        Raises ZrayError outside of actors.
        """
        place = self._actor("was_current_actor_reconstructed").place
        _runtime_of_life()
        return place.incarnation > 0

    @property
    def current_actor(self) -> ActorHandle:
        """A handle of the actor whose method runs.

        Raises ZrayError outside of actors.
        """
        place = self._actor("current_actor").place
        return restore_handle(
            place.actor_id, place.class_name, place.methods, place.pending_calls_max
        )

    def is_canceled(self) -> bool:
        """Return whether the running task or call was cancelled: methods may look, and end."""
        running = _global_state.execution()
        if running is None or not running.is_cancelled:
            return False
        _runtime_of_life()
        return True

    def get(self) -> dict[str, Any]:
        """Return the ids and names as a dict, those that are None left out."""
        task, actor = self.get_task_id(), self.get_actor_id()
        found = {
            "job_id": JobID(self.get_job_id()),
            "node_id": NodeID(self.get_node_id()),
            "worker_id": WorkerID(self.get_worker_id()),
            "task_id": None if task is None else TaskID(task),
            "actor_id": None if actor is None else ActorID(actor),
            "namespace": self.namespace,
        }
        return {name: value for name, value in found.items() if value is not None}

    def _actor(self, what: str) -> Execution:
        running = _global_state.execution()
        if running is None or not running.place.actor_id:
            raise errors.UserError(f"{what} is known inside an actor's methods only")
        return running


_context = RuntimeContext()


def get_runtime_context() -> RuntimeContext:
    """Return the context of the calling code: ids, names, resources, whether it was cancelled."""
    return _context


def fencing_token() -> int:
    """Return the number of this life of the actor whose method runs: 1, then one more each time.

    Write it with what the actor changes outside of zray, and refuse what comes with a lower number
    than the last: that is a write of an earlier life, which was on its way when that life ended.
    It grows on whichever nodes the lives run. Another actor, also one of the same name, begins at 1
    again.

    Raises:
        UserError: no method of an actor runs in this thread: tasks and drivers have no lives.
    """
    place = _context._actor("fencing_token()").place
    _runtime_of_life()
    return place.incarnation + 1


# exit_actor too: stored code, of whatever release, may name it here.
__all__ = ["RuntimeContext", "exit_actor", "fencing_token", "get_runtime_context"]
