"""Detects a running node of an incompatible release, from the report in its directory."""

from __future__ import annotations

from zray import errors
from zray.protocol.limits import PROTOCOL_VERSION
from zray.protocol.version import release_name

from .node_directory import read_report, running_pid


def other_release(directory: str) -> str | None:
    """Return the release of the node in `directory`, if it runs and this release cannot use it."""
    try:
        node_report = read_report(directory)
    except errors.NodeStartError:
        return None
    if node_report.get("protocol") == PROTOCOL_VERSION or running_pid(directory) is None:
        return None
    return str(node_report.get("release", "zray 0.1.0"))  # That release wrote neither field.


def refuse_other_release(directory: str) -> None:
    """Raise NodeStartError if the node in `directory` runs an incompatible release."""
    if release := other_release(directory):
        raise errors.NodeStartError(
            f"the node in {directory} runs {release}, and this is {release_name()}. Stop it with"
            f" `zray-node stop --dir {directory}` and start it again, or use its release here"
        )
