"""Lists named actors. zray.get_actor() returns a handle to one."""

from __future__ import annotations

from zray import _global_state
from zray.protocol import messages


def list_named_actors(all_namespaces: bool = False) -> list[str] | list[dict[str, str]]:
    """Return the sorted names of the live named actors in the current namespace.

    Args:
        all_namespaces: if true, list all namespaces, and return a dict with "name" and "namespace"
            for each actor.
    """
    runtime = _global_state.runtime()
    pairs: list[list[str]] = runtime.rpc.request(
        messages.LIST_NAMED, None if all_namespaces else runtime.job.namespace
    )
    if all_namespaces:
        return [{"name": name, "namespace": namespace} for namespace, name in sorted(pairs)]
    return sorted(name for _namespace, name in pairs)
