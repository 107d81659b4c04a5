"""Detects a running node of an incompatible release, from the report in its directory."""

from zray import errors
from zray.protocol.version import Release, own_release

from .node_directory import read_report, running_pid


def other_release(directory: str) -> str | None:
    """Return the release of the node in `directory`, if it runs and this release cannot use it."""
    try:
        report = read_report(directory)
    except errors.NodeStartError:
        return None
    newest = report.get("protocol", 0)
    theirs = Release("", report.get("oldest_protocol", newest), newest)
    if theirs.overlaps(own_release()) or running_pid(directory) is None:
        return None
    return str(report.get("release", "zray 0.1.0"))  # That release wrote none of these fields.


def refuse_other_release(directory: str) -> None:
    """Raise NodeStartError if the node in `directory` runs an incompatible release."""
    if release := other_release(directory):
        raise errors.NodeStartError(
            f"the node in {directory} runs {release}, and this is {own_release()}. Stop it with"
            f" `zray-node stop --dir {directory}` and start it again, or use its release here"
        )
