"""Lists named actors. zray.get_actor() returns a handle to one."""

from zray.client import global_state
from zray.protocol import messages
from zray.protocol.replicas import public_name


def list_named_actors(all_namespaces: bool = False) -> list[str] | list[dict[str, str]]:
    """Return the sorted names of the live named actors in the current namespace.

    Args:
        all_namespaces: if true, list all namespaces, and return a dict with "name" and "namespace"
            for each actor.
    """
    runtime = global_state.runtime_for_query()
    # Replicas are registered in namespaces of their own, so all namespaces are listed.
    pairs = {public_name(*row) for row in runtime.rpc.request(messages.ListNamed(None))}
    if all_namespaces:
        return [{"name": name, "namespace": namespace} for namespace, name in sorted(pairs)]
    return sorted(name for namespace, name in pairs if namespace == runtime.job.namespace)
