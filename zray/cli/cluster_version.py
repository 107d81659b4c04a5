"""`zray-node cluster-version`, which shows the members' releases and ends a rolling upgrade."""

from __future__ import annotations

import json
import sys

from zray.launch.admin_client import AdminClient
from zray.protocol import messages
from zray.protocol.version import own_release

_AFTER_RAISE = (
    "drains and stops that let running calls finish",
    "handles, timers and subscriptions that follow a revived or resumed actor",
    "the timers of a key's __zray_start__ after a move or a crash",
    "the stricter checks of repeated calls, retried tasks and retried streams",
    "the detection of journals from an old disk snapshot",
    "a separate relative durable= directory for each member",
    "links between remote drivers, and `cancel` of a job that is not detached",
    "warnings of deadlocks and of other package versions",
    "fair shares of other nodes, and resources that another node keeps for a restart",
    "the flow control of printed lines and slow callers, and the cheaper commits of keys",
)


def unfinished_upgrade(current: int) -> str:
    """Return what a cluster version lacks of this release, or ""."""
    if not 0 < current < own_release().newest:
        return ""
    heading = "these features begin only after `zray-node cluster-version --raise`:"
    return "\n  ".join((heading, *_AFTER_RAISE))


def cluster_version(directory: str, *, should_raise: bool, as_json: bool) -> None:
    """Optionally raise the version to the newest one of any member or of this command."""
    with AdminClient(directory) as client:
        report = client.request(messages.ClusterVersion(0))
        before = report["cluster_version"]
        if should_raise:
            protocols = [each["protocol"] for each in report["members"]]
            report = client.request(messages.ClusterVersion(max(own_release().newest, *protocols)))
    if as_json:
        print(json.dumps(report))
        return
    current, protocols = report["cluster_version"], [each["protocol"] for each in report["members"]]
    for each in report["members"]:
        print(f"zray {each['release'] or '?':8} protocol {each['protocol']:<3} {each['member']}")
    if text := unfinished_upgrade(current):
        print(text, file=sys.stderr)
    if current > before:
        print(f"the cluster version has risen from {before} to {current}")
    elif all(each > current for each in protocols):
        print(f"the cluster version is {current}, and --raise would end the upgrade")
    elif any(each > current for each in protocols):
        print(f"the cluster version is {current}, and the upgrade has not reached all members")
    else:
        print(f"the cluster version is {current}")
