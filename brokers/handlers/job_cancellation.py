"""Ends a job that is not detached, for `zray-node cancel`.

The driver's node signals the driver, as the supervisor of a detached job does. The job's work then
ends as after any exit. A cancellation is idempotent, and the command repeats it until the job ends.
"""

import logging
import os
import signal
from functools import partial
from typing import TYPE_CHECKING

from zray.protocol import peer_messages
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import JOB_CANCEL_GRACE_S
from zray.protocol.roles import Role

if TYPE_CHECKING:
    from ..node import Node

_log = logging.getLogger(__name__)

_NOTICE_S = 0.1
"""The time that a driver has to print why it ends."""


def cancel_job(node: Node, job: ProcessId) -> None:
    """End a local driver, or pass the cancellation on towards the driver's node."""
    if (driver := node.processes.drivers.get(job)) is not None:
        if not driver.is_cancelled:
            driver.is_cancelled = True
            node.log_forwarder.warn(job.hex(), "`zray-node cancel` ends this job")
            for delay_s, number in (
                (_NOTICE_S, signal.SIGTERM),
                (JOB_CANCEL_GRACE_S, signal.SIGKILL),
            ):
                node.loop.call_at(node.loop.now + delay_s, partial(_signal, node, job, number))
    elif node.cluster is not None and node_of(job) != node.node_id:
        members = node.cluster.members
        # Remote drivers need not have a link to each other.
        peers = [node_of(job)] if node.role is Role.NODE else [each.node for each in members.nodes]
        for peer in filter(members.__contains__, peers):
            members.send(peer, peer_messages.CancelDriver(job))


def on_cancel_driver(node: Node, _peer: NodeId, message: peer_messages.CancelDriver) -> None:
    cancel_job(node, message.job)


def _signal(node: Node, job: ProcessId, number: signal.Signals) -> None:
    if (driver := node.processes.drivers.get(job)) is None:
        return
    try:
        # The kernel's pid is 0 for a process of another container. HELLO's is not valid here then.
        if not (pid := driver.control_channel.peer_pid):
            raise ProcessLookupError("it is in another pid namespace")
        os.kill(pid, number)
    except OSError as error:
        _log.warning(
            f"cannot signal the cancelled driver {job.hex()}, so its session ends: {error}"
        )
        node.process_died(job, "its job was cancelled")
