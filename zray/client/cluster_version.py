"""Decides whether the cluster version allows a feature that a program has declared."""

from zray.client import global_state
from zray.protocol import messages, version


def missing_for(feature: str, since: int) -> str:
    """Return why the cluster version does not allow a feature yet, or "".

    A node that restarts accepts processes before it has read the version from the GCS. Such a
    process asks, because version.in_use() would refuse what the cluster has long allowed.

    Raises:
        GcsUnavailableError: the version is unknown, and the GCS does not answer.
    """
    if not version.is_known() and (runtime := global_state.runtime_if_ready()):
        version.use(runtime.rpc.request(messages.ClusterVersion(0))["cluster_version"])
    in_use = version.in_use()
    return "" if in_use >= since else version.too_new(feature, since, in_use)
