"""`zray-node cluster-version`, which shows the members' releases and ends a rolling upgrade."""

import json
import sys

from zray.launch.admin_client import AdminClient
from zray.protocol import messages
from zray.protocol.version import own_release


def unfinished_upgrade(current: int) -> str:
    """Return a reminder if a cluster version is older than this release, or ""."""
    if not 0 < current < own_release().newest:
        return ""
    return "a rollback is possible until `zray-node cluster-version --raise` ends the upgrade"


def cluster_version(directory: str, *, should_raise: bool, as_json: bool) -> None:
    """Optionally raise the version to the newest one of any member or of this command.

    If this release cannot use the version, the raise only ends the previous upgrade.
    """
    with AdminClient(directory) as client:
        report = client.request(messages.ClusterVersion(0))
        before = report["cluster_version"]
        if should_raise:
            protocols = [each["protocol"] for each in report["members"]]
            own = own_release()
            wanted = own.oldest if 0 < before < own.oldest else own.newest
            report = client.request(messages.ClusterVersion(max(wanted, *protocols)))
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
