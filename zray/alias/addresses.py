"""Finds the cluster that an address of Ray's commands refers to.

Ray submits jobs to an HTTP port without authentication. zray opens no such port, so an http://
address only identifies a cluster. The connection is zray's own: a private socket of a local node,
or a link with the cluster's keys.
"""

import contextlib
import os
from urllib.parse import urlsplit

from zray import errors
from zray.cli.target import Target
from zray.launch import node_address
from zray.launch.admin_client import AdminClient
from zray.net.addresses import WILDCARDS, is_local, resolve_ip

HEAD_PORT, DASHBOARD_PORT = 6379, 8265
"""Ray's default ports."""
DASHBOARD_PORT_LABEL = "ray.io/dashboard-port"
"""The label in which a head records a --dashboard-port other than the default."""


def job_target(address: str | None) -> Target:
    """Return the cluster of a job command, for which Ray reads one more variable."""
    return cluster_target(address or os.environ.get("RAY_API_SERVER_ADDRESS"))


def cluster_target(address: str | None) -> Target:
    """Return the cluster at an address, or at the configured address if there is none."""
    if not address or address == "auto":
        address = os.environ.get("ZRAY_ADDRESS") or os.environ.get("RAY_ADDRESS") or None
    if address and address.startswith("http://"):
        return _dashboard_target(address)
    if address and address.startswith("ray://"):
        address = f"z{address}"
    return Target(None, address, None)


def _dashboard_target(address: str) -> Target:
    host, port = None, None
    with contextlib.suppress(ValueError):
        url = urlsplit(address)
        host, port = url.hostname, url.port
    if not host or not port:
        text = f"the address {address!r} must have the form http://HOST:PORT"
        raise errors.OptionError(text, option="address")
    try:
        ip = resolve_ip(host)
    except OSError as error:
        raise errors.NodeStartError(f"the host of {address} is unknown: {error}") from None
    head = f"[{ip}]:{HEAD_PORT}" if ":" in ip else f"{ip}:{HEAD_PORT}"
    is_here = ip in WILDCARDS or is_local(f"tcp://{head}")
    is_known_host = False
    for directory in node_address.running_nodes():
        with AdminClient(directory) as client:
            rows = client.query("nodes")
        if is_here or any(row["NodeManagerAddress"] == ip for row in rows):
            is_known_host = True
            labels = (row["Labels"].get(DASHBOARD_PORT_LABEL) for row in rows)
            if next(filter(None, labels), str(DASHBOARD_PORT)) == str(port):
                return Target(directory, None, None)
    if is_known_host or port != DASHBOARD_PORT:
        raise errors.NodeStartError(
            f"no node on this machine belongs to a cluster at {address}, and zray serves no HTTP:"
            " use HOST:PORT as the address, with the --port of `ray start --head`"
        )
    return Target(None, f"zray://{head}", None)
