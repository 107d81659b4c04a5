"""Fetches and serves the code of functions between this node and the owner nodes of jobs.

A worker's node requests missing code from the job's owner node, and falls back to the GCS if that
node does not reply. Code that a local worker defines is sent to the job's owner node. The code
itself is stored in brokers/lineage/local_tables.py.
"""

import logging
from collections import Counter
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import knobs, peer_messages
from zray.protocol.code_ids import code_hash
from zray.protocol.ids import NodeId, node_of

from ..lineage.local_tables import LocalTables
from ..peers.members import LocalNode
from ..processes.registry import Process, Processes
from ..processes.sender import ProcessSender

if TYPE_CHECKING:
    from .tables import GcsTables

_log = logging.getLogger(__name__)


_OWNER_TIMEOUT_S = 1.0
"""The time to wait for the job's owner node before falling back to the GCS."""
OPTIONAL_CODE_WAIT_S = 2 * _OWNER_TIMEOUT_S
UPLOAD_WAIT_S = 60.0
"""The time to wait for code that a process of a running job may be about to upload."""
_REQUEST_EXPIRY_S = knobs.rebuilds(5.0)
"""Another node's request expires after this time. A node that still needs the code asks again."""
_TRIES_MAX = knobs.raises(5)
"""The attempts to fetch a function's code from its job's node and from the GCS. Its tasks then fail
with ClusterError."""


@dataclass(eq=False)
class RemoteFunctions:
    """Exchanges function code with other nodes."""

    _local: LocalNode
    _processes: Processes
    _sender: ProcessSender
    _local_tables: LocalTables
    _gcs_tables: GcsTables
    _on_code: Callable[[bytes, bytes], None]
    """Stores a function's code, and replies to the workers that wait for it."""
    ended_jobs: Container[str]
    job_of: Callable[[Process], str]

    def __post_init__(self) -> None:
        self._loop = self._local.loop
        self._incoming_requests: dict[bytes, dict[tuple[NodeId, str], float]] = {}
        """The requests of other nodes: by function, the time of each (node, job) request."""
        self._outgoing_requests: dict[tuple[bytes, str], float] = {}
        """This node's requests: the time at which the owner node was asked, by (function, job)."""
        self._tries: Counter[tuple[bytes, str]] = Counter()
        """The number of attempts in which neither the owner node nor the GCS had the code."""
        self._local.members.on(peer_messages.CodeRequest, self.handle_code_request)
        self._local.members.on(peer_messages.Code, self.handle_code)

    def is_remote_job(self, job: str) -> bool:
        """Return whether another node owns a job."""
        return bool(job) and node_of(bytes.fromhex(job)) != self._local.node_id

    # -- code for and from local processes -------------------------------------------------------

    def fetch(self, function: bytes, job: str) -> None:
        """Request code from the job's owner node, or from the GCS if this node is the owner.

        A job also needs the code of other jobs, for the values that named actors return.
        """
        if job and (function, job) not in self._outgoing_requests:
            self._outgoing_requests[function, job] = self._loop.now
            if not self._request_from_owner(function, job):
                self._loop.spawn(self._request_from_gcs(function, job))

    def cancel(self, function: bytes) -> None:
        """Stop requesting code for which no process waits."""
        for key in [key for key in self._outgoing_requests if key[0] == function]:
            del self._outgoing_requests[key]
            self._tries.pop(key, None)

    def put(self, function: bytes, code: bytes, job: str) -> None:
        """Send code that a local worker has defined to the job's owner node, which serves it."""
        if self.is_remote_job(job):
            owner_node = node_of(bytes.fromhex(job))
            self._local.members.send(owner_node, peer_messages.Code(function, code, None))

    def on_code_available(self, function: bytes, code: bytes) -> None:
        """Send newly available code to the nodes that have requested it."""
        jobs = self._processes.jobs
        for key in [key for key in self._outgoing_requests if key[0] == function]:
            if not self.is_remote_job(key[1]):  # A remote job's details are still needed.
                del self._outgoing_requests[key]
                self._tries.pop(key, None)
        for peer, job in sorted(self._incoming_requests.pop(function, ())):
            self._local.members.send(peer, peer_messages.Code(function, code, jobs.get(job)))

    def tick(self) -> None:
        """Expire requests, and fall back to the GCS."""
        for (function, job), since in list(self._outgoing_requests.items()):
            if self._loop.now - since > _OWNER_TIMEOUT_S:
                self._loop.spawn(self._request_from_gcs(function, job))
        for function, requesters in list(self._incoming_requests.items()):
            for requester, requested_at in list(requesters.items()):
                if self._loop.now - requested_at > _REQUEST_EXPIRY_S:
                    knobs.reached("_REQUEST_EXPIRY_S")
                    del requesters[requester]
            if not requesters:
                del self._incoming_requests[function]

    # -- messages from other nodes ---------------------------------------------------------------

    def handle_code_request(self, peer: NodeId, message: peer_messages.CodeRequest) -> None:
        """Handle CODE_REQUEST: a worker on another node needs this function."""
        function = message.function
        code = self._local_tables.code_of(function)
        # Keep the request: code that a remote task has defined may still be in transit.
        self._incoming_requests.setdefault(function, {})[peer, message.job] = self._loop.now
        if code is not None:
            self.on_code_available(function, code)

    def handle_code(self, _peer: NodeId, message: peer_messages.Code) -> None:
        """Handle CODE: a function's code and, if known, the details of the job that needs it.

        Raises:
            RemoteProtocolError: the code does not match its hash.
        """
        function, job = message.function, message.job
        if code_hash(message.code) != function:
            raise errors.RemoteProtocolError("CODE that does not match its hash")
        if job is not None:
            self._processes.jobs[job["job"]] = job
            self._outgoing_requests.pop((function, job["job"]), None)
            self._tries.pop((function, job["job"]), None)
        self._on_code(function, message.code)

    # -- outgoing requests -----------------------------------------------------------------------

    def _request_from_owner(self, function: bytes, job: str) -> bool:
        owner_node = node_of(bytes.fromhex(job))
        if owner_node not in self._local.members:
            return False
        self._local.members.send(owner_node, peer_messages.CodeRequest(function, job))
        return True

    async def _request_from_gcs(self, function: bytes, job: str) -> None:
        """Request the code from the GCS, where the owner node has stored a copy."""
        self._outgoing_requests[function, job] = float("inf")
        code = details = error = None
        try:
            code, details = await self._gcs_tables.get_function(function, job)
        except errors.ZrayError as failure:
            error = failure
        if self._outgoing_requests.pop((function, job), None) is None:
            return  # The owner node has replied after all.
        details = details or self._processes.jobs.get(job)  # They may have come with OWNED_JOB.
        if code is None or details is None:
            self._retry_or_fail(function, job, error)
            return
        self._tries.pop((function, job), None)
        self._processes.jobs[job] = details
        self._on_code(function, code)

    def _retry_or_fail(self, function: bytes, job: str, error: Exception | None) -> None:
        """Retry if neither the owner node nor the GCS has the code, or fail the waiting workers."""
        owner_node = node_of(bytes.fromhex(job))
        self._tries[function, job] += 1
        has_tries = self._tries[function, job] < _TRIES_MAX
        has_ended = job in self.ended_jobs
        if owner_node == self._local.node_id:
            # A local process may be about to upload the code, and an absent GCS may have it.
            may_arrive = self._tries[function, job] * _OWNER_TIMEOUT_S < UPLOAD_WAIT_S
            retries = has_tries or (not has_ended and (may_arrive or error is not None))
        else:
            has_ended = has_ended or not (
                owner_node in self._local.members
                or self._local.membership.is_partitioned(owner_node)
            )
            retries = has_tries and not has_ended
        if retries:
            self._outgoing_requests[function, job] = self._loop.now
            self._request_from_owner(function, job)
            return
        if not has_tries:
            knobs.reached("_TRIES_MAX")
        del self._tries[function, job]
        reason = (
            "the job has ended, or its node is gone"
            if has_ended
            else f"no node has it{f' ({error})' if error else ''}"
        )
        failure = errors.ClusterError(
            f"the code of function {function.hex()} of job {job} is not to be found: {reason}"
        )
        _log.warning(failure)
        waiting = self._processes.waiting_for_function.pop(function, [])
        for process in waiting:
            if self.job_of(process) == job:
                self._sender.reply(process, None, failure)
        others = [process for process in waiting if self.job_of(process) != job]
        if others:
            self._processes.waiting_for_function[function] = others
