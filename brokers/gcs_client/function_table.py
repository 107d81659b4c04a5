"""The code of functions, between this node and the homes of the jobs that run it.

What    CodeElsewhere asks a job's home for what a worker of ours is to run, and the GCS where that
        one does not answer; it sends on what workers of ours define, and answers others.
Never   loads code; keeps it (brokers/lineage/local_tables.py).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from zray import errors
from zray.protocol import peer_messages
from zray.protocol.ids import NodeId, node_of

from ..gcs.records import code_hash
from ..lineage.local_tables import Catalog
from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.loop import Loop
from ..processes.registry import Process, Processes
from ..processes.sender import Post
from .shared_tables import Done

_HOME_S = 1.0
"""A job's home that has not sent code after so long is passed by."""
_ASKED_S = 5.0
"""Who still needs code has asked for it again by then."""
_TRIES_MAX = 5
"""So often code is asked for that may be on its way to the job's home and the GCS."""


class CodeElsewhere:
    """See the module's docstring.

    Args:
        node: this one.
        members: the other nodes.
        membership: which of them can't be reached now, and may live.
        loop: of this node.
        post: to its processes.
        processes: those.
        catalog: the code that is here.
        job_of: returns the job of a process of ours, in hex.
        has_ended: returns whether a job has.
        has_gcs: returns whether there is a GCS to ask.
        find: SharedTables.get_function().
        arrived: called with a function and its code: workers may wait for it.
    """

    def __init__(
        self,
        node: NodeId,
        members: Members,
        membership: Membership,
        *,
        loop: Loop,
        post: Post,
        processes: Processes,
        catalog: Catalog,
        job_of: Callable[[Process], str],
        has_ended: Callable[[str], bool],
        has_gcs: Callable[[], bool],
        find: Callable[[bytes, str, Done], None],
        arrived: Callable[[bytes, bytes], None],
    ) -> None:
        self._node = node
        self._members = members
        self._membership = membership
        self._loop = loop
        self._post = post
        self._processes = processes
        self._catalog = catalog
        self._job_of = job_of
        self._has_ended = has_ended
        self._has_gcs = has_gcs
        self._find = find
        self._arrived = arrived
        self._asked: dict[bytes, dict[tuple[NodeId, str], float]] = {}
        """Functions that others have asked for: which of their nodes, for which job, and when."""
        self._wanted: dict[tuple[bytes, str], float] = {}
        """Functions and their jobs, and since when the jobs' homes have been asked."""
        self._tries: Counter[tuple[bytes, str]] = Counter()
        """How often neither their homes nor the GCS had them."""

    def is_elsewhere(self, job: str) -> bool:
        """Return whether another node is the home of a job, and its code can be asked for."""
        home = node_of(bytes.fromhex(job))
        if not job or home == self._node:
            return False
        return home in self._members or self._has_gcs()

    # -- what processes of ours need and make ----------------------------------------------------

    def fetch(self, function: bytes, job: str) -> None:
        """Ask the job's home for code, or the GCS if this node is that home.

        A job also needs the code of other jobs, for the values that named actors return.
        """
        can_ask = self.is_elsewhere(job) or bool(job and self._has_gcs())
        if can_ask and (function, job) not in self._wanted:
            self._wanted[function, job] = self._loop.now
            if not self._ask_home(function, job):
                self._ask_gcs(function, job)

    def put(self, function: bytes, code: bytes, job: str) -> None:
        """A worker of ours has defined a function: whoever is to run it asks its job's home."""
        if self.is_elsewhere(job):
            home = node_of(bytes.fromhex(job))
            self._members.send(home, peer_messages.CODE, function, code, None)

    def is_here(self, function: bytes, code: bytes) -> None:
        """Answer the nodes that have asked for it."""
        jobs = self._processes.jobs
        for key in [key for key in self._wanted if key[0] == function]:
            if not self.is_elsewhere(key[1]):  # Another node's job still needs its details.
                del self._wanted[key]
                self._tries.pop(key, None)
        for peer, job in sorted(self._asked.pop(function, ())):
            self._members.send(peer, peer_messages.CODE, function, code, jobs.get(job))

    def sweep(self) -> None:
        """Pass by homes that do not answer. A few times a second."""
        for (function, job), since in list(self._wanted.items()):
            if self._loop.now - since > _HOME_S:
                self._ask_gcs(function, job)
        for function, askers in list(self._asked.items()):
            for asker, at in list(askers.items()):
                if self._loop.now - at > _ASKED_S:
                    del askers[asker]
            if not askers:
                del self._asked[function]

    # -- what other nodes say --------------------------------------------------------------------

    def wanted_by(self, peer: NodeId, function: bytes, job: str) -> None:
        """CODE_WANTED: another node's worker is to run this."""
        code = self._catalog.code_of(function)
        # What a task of another node has defined comes here next, or is on its way already.
        self._asked.setdefault(function, {})[peer, job] = self._loop.now
        if code is not None:
            self.is_here(function, code)

    def came(self, function: bytes, code: bytes, job: dict[str, Any] | None) -> None:
        """CODE: a function, and how the job runs that we have asked it for.

        Raises RemoteProtocolError where it is not the code of that name.
        """
        if code_hash(code) != function:
            raise errors.RemoteProtocolError("CODE that is not what it is called")
        if job is not None:
            self._processes.jobs[job["job"]] = job
            self._wanted.pop((function, job["job"]), None)
            self._tries.pop((function, job["job"]), None)
        self._arrived(function, code)

    # -- where it is asked for -------------------------------------------------------------------

    def _ask_home(self, function: bytes, job: str) -> bool:
        home = node_of(bytes.fromhex(job))
        if home not in self._members:
            return False
        self._members.send(home, peer_messages.CODE_WANTED, function, job)
        return True

    def _ask_gcs(self, function: bytes, job: str) -> None:
        """The job's home does not answer: the GCS has what it has put there."""

        def took(found: Any, error: Exception | None) -> None:
            if self._wanted.pop((function, job), None) is None:
                return  # It has come from its home after all.
            code, details = found if error is None else (None, None)
            details = details or self._processes.jobs.get(job)  # From OWNED_JOB.
            if code is None or details is None:
                self._missing(function, job, error)
                return
            self._tries.pop((function, job), None)
            self._processes.jobs[job] = details
            self._arrived(function, code)

        self._wanted[function, job] = float("inf")
        self._find(function, job, took)

    def _missing(self, function: bytes, job: str, error: Exception | None) -> None:
        """Neither the job's home nor the GCS has it: ask again, or tell who waits for it."""
        home = node_of(bytes.fromhex(job))
        self._tries[function, job] += 1
        has_tries = self._tries[function, job] < _TRIES_MAX
        over = self._has_ended(job)
        if home == self._node:
            # A local process may be about to upload the code, so a running job never gives up.
            retries = has_tries or not over
        else:
            over = over or not (home in self._members or self._membership.is_on_its_way(home))
            retries = has_tries and not over
        if retries:
            self._wanted[function, job] = self._loop.now
            self._ask_home(function, job)
            return
        del self._tries[function, job]
        why = "the job has ended, or its node is gone" if over else f"nobody has it ({error})"
        refusal = errors.ClusterError(
            f"the code of function {function.hex()} of job {job} is not to be found: {why}"
        )
        print(refusal, flush=True)
        waiting = self._processes.waiting_for_function.pop(function, [])
        for process in waiting:
            if self._job_of(process) == job:
                self._post.answer(process, None, refusal)
        others = [process for process in waiting if self._job_of(process) != job]
        if others:
            self._processes.waiting_for_function[function] = others
