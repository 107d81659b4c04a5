"""What follows from the death of a process: its work, its objects, its actors, its files.

What    process_gone() forgets a process of this node; tell_of_death() tells the machines and all
        who had dealings with it, which is the whole of it for a worker of another node.
Never   finds out that a process is dead: the end of its lifeline, or of its node's, says so.
"""

from __future__ import annotations

import contextlib
import os
import signal
from functools import partial
from typing import TYPE_CHECKING

from zray import errors
from zray.host import node_directory
from zray.protocol import messages
from zray.protocol.at_most_once import NotedTasks
from zray.protocol.ids import ActorId, ProcessId, node_of
from zray.protocol.limits import WORKER_STARTS_FAILED_MAX
from zray.protocol.roles import Role
from zray.store.journal import journal_path
from zray.store.started_calls import Begun

from ..processes.jobs import SHARED_HOST, ends_with, is_actor_id, job_of
from ..processes.worker_pool import describe_exit
from ..scheduling.types import WorkerState
from ..telemetry.task_stats import ACTOR_DIED, WORKER_DIED
from .commands import perform_all

if TYPE_CHECKING:
    from ..interfaces import NodeParts
    from ..processes.registry import Process
    from ..processes.worker_pool import WorkerProcess


def process_gone(node: NodeParts, identity: bytes, reason: str) -> None:
    """A driver or worker is dead: everything derives from this one fact."""
    process = node.processes.by_id.get(identity)
    if node.embedded and process is not None and set(node.processes.drivers) == {identity}:
        # Everything ends with it: telling ten thousand actors one by one would take longer.
        node.loop.stop("its driver has ended")
        return
    # The same of its workers when it stops: nothing of it stays, and no other node is to know.
    all_ends = node.embedded and node.cluster is None and node.loop.stopping is not None
    if process is not None and process.calls is not None:
        # Its last words were accepted by the kernel before it died.
        words, process.calls = process.calls, None
        node.loop.unwatch(words.fileno())
        received: list[bytes] = []
        with contextlib.suppress(errors.RemoteProtocolError):
            received, _alive = words.drain()
        for packed in node.own_calls(process, received):
            node.handle_call(process, packed)
        node.early.hear_out(process)
        if node.cluster is not None:
            node.cluster.relays.hear_out(process)
        words.close()
        if not all_ends:
            # An actor that ended itself has its own cause: that must be told before the death.
            perform_all(node)
    if process is not None and not all_ends:
        node.store.retain_mapped(identity)
    worker = node.workers.forget(identity)
    starting = node.scheduler.workers.get(identity)
    if worker is not None and starting is not None and starting.state == "STARTING":
        # Somebody's kill -9 says nothing about whether workers can start.
        status = worker.status
        killed = status is not None and os.WIFSIGNALED(status)
        starting.blameless = killed and os.WTERMSIG(status or 0) == signal.SIGKILL
    if worker is not None and worker.refusal:
        reason = f"it could not be forked: {worker.refusal}"
    elif starting is not None and starting.ended_for:
        reason = starting.ended_for
    elif worker is not None and not reason:
        reason = describe_exit(worker.status, worker.last_line)
    elif process is not None and not reason:
        reason = "it has closed its session" if process.said_goodbye else "it has ended"
    node.processes.leave(identity)
    node.process_questions.process_left(identity)
    node.processes.by_routing_id.pop(node.routing_id(identity), None)
    if process is not None:
        node.loop.unwatch(process.lifeline.fileno())
        process.lifeline.close()
    if process is not None and process.role == "observer":
        return
    begun = None if worker is None else _begun_calls(node, worker)
    noted = None
    if worker is not None and starting is not None:
        if _has_run_once(node, starting):
            noted = node.workers.noted_tasks(worker)
        if _has_crashed(worker, starting) and _is_told_of(node, identity):
            _died(node, WORKER_DIED, worker.label, reason, worker=identity, process=process)
    if not all_ends:
        tell_of_death(node, identity, reason, process, begun=begun, noted=noted)
    if node.scheduler.failed_starts >= WORKER_STARTS_FAILED_MAX and not (worker and worker.refusal):
        # Where there was no room for it, there may be soon.
        node.loop.stop(
            f"{WORKER_STARTS_FAILED_MAX} workers in a row died while they started; the"
            f" last one: {reason}"
        )
    node.peers.drop(identity)
    node_directory.remove_mailbox(node.directory, identity)


def _has_crashed(worker: WorkerProcess, known: WorkerState) -> bool:
    """Whether a worker has ended that nobody had told to."""
    if worker.killed or known.blameless or known.retiring:
        return False
    return bool(worker.status or worker.refusal or known.outstanding)


def _is_told_of(node: NodeParts, worker: bytes) -> bool:
    """Whether a worker's death is not that of the actors that lived there, which are told of."""
    return not node.dispatcher.by_worker.get(worker) or node.dispatcher.may_restart(worker)


def _died(
    node: NodeParts,
    kind: str,
    function: str,
    reason: str,
    *,
    worker: bytes,
    process: Process | None,
) -> None:
    pid = 0 if process is None else process.pid
    node.catalog.failures.died(kind, function, reason, worker=worker, pid=pid, now=node.clock())


def _has_run_once(node: NodeParts, worker: WorkerState) -> bool:
    """Whether it was given tasks that must not run twice."""
    classes = node.scheduler.classes
    return any(key in classes and classes[key].runs_once for key in worker.known)


def _begun_calls(node: NodeParts, worker: WorkerProcess) -> Begun | None:
    """Return what calls of actors had begun there, where actors of it may have another life."""
    is_lent = node.cluster is not None and node.cluster.loans.hosts_for_others(worker.process)
    if not is_lent and not node.dispatcher.may_restart(worker.process):
        return None
    begun = node.workers.begun_calls(worker)
    if is_lent and node.cluster is not None:
        node.cluster.loans.had_begun(worker.process, begun)
    return begun


def _may_tell(node: NodeParts, identity: bytes, other: bytes) -> bool:
    """Whether another node believes this one: a client's word is good for its own processes alone.

    Those who call a client's actors hear of the worker's end by the state of the actors.
    """
    is_foreign = node_of(identity) != node.process != node_of(other)
    return not is_foreign or node.role is Role.NODE


def tell_of_death(
    node: NodeParts,
    identity: bytes,
    reason: str,
    process: Process | None,
    *,
    may_run: bool = False,
    begun: Begun | None = None,
    noted: NotedTasks | None = None,
) -> None:
    """Tell the machines, and who had dealings with it.

    Args:
        node: whose process it was, or who had borrowed it.
        identity: of the process.
        reason: of its death.
        process: what the node knew of it, where it had joined.
        may_run: it is out of reach.
        begun: the calls of actors that had begun there; None: nobody knows.
        noted: what it had noted of tasks that must not run twice; None: nobody knows.
    """
    text = f"worker {identity.hex()} died: {reason}"
    cause = f"its {text}"
    if process is not None and process.role == "driver":
        text = f"driver {identity.hex()} is gone: {reason}"
        cause = f"the program that served it (pid {process.pid}) is gone: {reason}"
    if node.cluster is not None:
        node.cluster.process_left(identity)
    if process is not None:
        for other in sorted(process.acquainted):
            if _may_tell(node, identity, other):
                node.post.send(other, messages.PROCESS_DIED, identity, text)
    worker = node.scheduler.workers.get(identity)
    node.scheduler.worker_died(identity, text, noted)
    if worker is not None:
        _worker_left(node, job_of(worker.env))
        if ends_with(worker.env) == SHARED_HOST and node_of(identity) == node.process:
            _announce_end(node, identity.hex())  # It owns the tasks that its actors submitted.
    actors = node.dispatcher.actors
    lived = [each for each in node.dispatcher.by_worker.get(identity, ()) if each in actors]
    node.dispatcher.worker_died(identity, cause, may_run=may_run, begun=begun)
    for each in lived:
        death = node.dispatcher.dead.get(each)
        if each not in actors and death is not None and death.crashed:
            of = death.class_name
            _died(node, ACTOR_DIED, of, cause, worker=identity, process=process)
    node.dispatcher.process_died(identity, f"who made it died before its arguments came: {text}")
    node.scheduler.client_died(identity, is_done=process is not None and process.is_done)
    heirs = [each for each in lived if each in actors and actors[each].is_journaled]
    heirs = heirs or _heirs_elsewhere(node, begun)
    if heirs:
        if node.cluster is not None and node_of(identity) != node.process:
            for actor in heirs:
                node.estates.recorded(actor, node.cluster.journals.objects_of(actor))
        node.estates.left(identity, heirs)
    else:
        node.objects.process_died(identity)
    node.store.process_died(identity)
    node.processes.drop_classes(identity)
    node.catalog.last_tasks.pop(identity, None)
    node.catalog.metrics.process_died(identity)
    if process is not None and process.role == "driver":
        _driver_left(node, process)


def _heirs_elsewhere(node: NodeParts, begun: Begun | None) -> list[ActorId]:
    """Return the actors of other nodes that have lived in a dead worker, with a journal here."""
    return [
        actor
        for actor in begun or ()
        if node_of(actor) != node.process and os.path.exists(journal_path(node.directory, actor))
    ]


def _worker_left(node: NodeParts, job: str) -> None:
    """The last worker of an ended job may have submitted tasks after its driver's end."""
    if job in node.scheduler.ended_jobs and not any(
        job_of(worker.env) == job for worker in node.scheduler.workers.values()
    ):
        _forget_lineage(node, job)


def _driver_left(node: NodeParts, process: Process) -> None:
    if process.said_goodbye and not process.has_failed:
        node.exits.left(process.identity, partial(_job_ended, node, process.identity))
    else:
        _job_ended(node, process.identity, True)
    _announce_end(node, process.identity.hex())


def _announce_end(node: NodeParts, owner: str) -> None:
    """End what a dead process of this node owned, on every node."""
    job_left(node, owner)
    if node.cluster is not None:  # It may have had workers elsewhere.
        node.cluster.driver_left(owner)


def _job_ended(node: NodeParts, driver: ProcessId, failed: bool) -> None:
    state, now = "failed" if failed else "succeeded", node.clock()
    node.catalog.job_ended(driver, state, now)
    node.shared_tables.job_ended(driver, state, now)


def job_left(node: NodeParts, job: str) -> None:
    """A driver is gone, here or elsewhere: its actors end, and the workers that served it."""
    owner_left(node, job)
    # Detached actors write to the lineage of their job, which goes with their last worker.
    used = {worker.env for worker in node.scheduler.workers.values()}
    if not any(job_of(env) == job != ends_with(env) for env in used):
        _forget_lineage(node, job)


def owner_left(node: NodeParts, owner: str) -> None:
    """End the actors, placement groups and idle workers of a dead driver or other owner."""
    who = "the actor that owns it" if is_actor_id(owner) else "its driver"
    for actor in [each for each in node.dispatcher.actors.values() if each.ends_with == owner]:
        node.dispatcher.kill(actor.actor, f"{who} has ended", no_restart=True)
    node.scheduler.job_ended(owner)
    node.placement_groups.owner_left(bytes.fromhex(owner), f"{who} has ended")


def _forget_lineage(node: NodeParts, job: str) -> None:
    node.objects.reconstruction.job_ended(job)
    node.catalog.forget_lineage(job)
    if node.cluster is not None:
        node.cluster.lineage.job_ended(job)


def jobs_left(node: NodeParts, home: bytes) -> None:
    """A node is gone, and with it all drivers that were there."""
    jobs = {ends_with(worker.env) for worker in node.scheduler.workers.values()} - {SHARED_HOST}
    jobs.update(job_of(worker.env) for worker in node.scheduler.workers.values())
    jobs.update(actor.ends_with for actor in node.dispatcher.actors.values())
    for job in sorted(jobs):
        if job and not is_actor_id(job) and node_of(bytes.fromhex(job)) == home:
            job_left(node, job)
