"""Observations of a running zray that have no public equivalent.

This adapter is the only module through which the end-to-end tests reach internals. Its functions
take and return plain values, so a redesign of zray changes their bodies and no test.
"""

import contextlib
import json
from pathlib import Path
from typing import Any

from zray.client import global_state
from zray.errors import ObjectStoreFullError
from zray.launch.admin_client import AdminClient
from zray.protocol import messages
from zray.testing import TestNode


def voters(directory: str) -> list[dict[str, Any]]:
    """Return the GCS voters that a node knows. Raises ClusterError if it does not answer."""
    with AdminClient(directory) as observer:
        return observer.voters()


def gcs_pid(head: TestNode | str) -> int:
    """Return the pid of the active GCS process of a node, or of the node in a directory."""
    directory = head if isinstance(head, str) else head.directory
    return int(json.loads(Path(directory, "cluster-gcs", "gcs.json").read_text())["pid"])


def node_directory() -> str:
    """Return the directory of this process's node. A zray:// driver has a node of its own."""
    return global_state.runtime().connection.directory


def actor_id(handle: Any) -> str:
    """Return an actor's id in hex, without calling the actor."""
    return str(handle._actor_id.hex())


def flush() -> None:
    """Send the submissions and reference releases that this process has buffered."""
    global_state.runtime().sender.flush()


def leased_workers() -> int:
    """Return the number of worker leases that this process holds."""
    return len(global_state.runtime().session.tasks.leases.held)


def has_pending_calls() -> bool:
    """Return whether a task or an actor call of this process still lacks its result."""
    session = global_state.runtime().session
    return bool(session.tasks.batches or session.actors.by_number)


def has_actor_references() -> bool:
    """Return whether this process still references an actor."""
    return bool(global_state.runtime().session.references.actors)


def release_cached_memory() -> None:
    """Return the store memory that this process caches for reuse."""
    global_state.runtime().objects.release_memory()


def apply_memory_pressure(size_bytes: int) -> None:
    """Allocate and free store memory, which makes the workers return what they cache."""
    runtime = global_state.runtime()
    with contextlib.suppress(ObjectStoreFullError):
        offset = runtime.rpc.request(messages.Allocate(size_bytes))[0]
        runtime.sender.notify(messages.Free([offset]))
