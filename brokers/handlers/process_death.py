"""Cleans up after a dead process: its tasks, objects, actors and files.

The end of file on a control channel reports the death of a local process. process_died() then
handles its last RPCs, frees its local resources and calls announce_death(), which notifies the
state machines and the other processes. A remote worker needs only announce_death().
"""

import contextlib
import logging
import os
import signal
from functools import partial
from typing import TYPE_CHECKING

from zray import errors
from zray.host import node_directory
from zray.journal.journal import journal_path
from zray.net.unix_stream import Channel
from zray.protocol import knobs, messages
from zray.protocol.at_most_once import AtMostOnceRecord
from zray.protocol.end_reasons import CRASHED, EXITED, NODE_LOST, NODE_STOPPED, EndReason
from zray.protocol.ids import ActorId, node_of
from zray.protocol.limits import WORKER_STARTS_FAILED_MAX
from zray.protocol.roles import Role
from zray.store.started_calls import StartedCalls, killed_in_call

from ..actor_manager.manager import Actor
from ..processes.jobs import SHARED_WORKER, ends_with, is_actor_id, job_of
from ..processes.worker_pool import describe_exit
from ..scheduling.types import WorkerState
from ..telemetry.task_stats import ACTOR_DIED, WORKER_DIED
from .commands import perform_all

if TYPE_CHECKING:
    from ..node import Node
    from ..processes.registry import Process
    from ..processes.worker_pool import WorkerProcess

_log = logging.getLogger(__name__)

DRIVER_ENDED = "its driver has ended"


def process_died(node: Node, process_id: bytes, reason: str) -> None:
    """Handle the death of a local driver or worker."""
    process = node.processes.by_id.get(process_id)
    if process is not None and _is_last_driver(node, process_id):
        # The whole node ends with its driver. That is faster than ending ten thousand actors one by
        # one.
        if node.loop.stopping is None:
            _job_ended(node, process, None)
        return
    # A stopping embedded node skips the cleanup of its workers too: no state survives it, and no
    # other node needs to know.
    skips_cleanup = node.embedded and node.cluster is None and node.loop.stopping is not None
    if process is not None:
        if process.rpc_stream is not None:
            _handle_last_rpcs(node, process, process.rpc_stream)
            if not skips_cleanup:
                # An actor that exited by itself has its own cause, which must be announced first.
                perform_all(node)
        if not skips_cleanup:
            node.store.retain_mapped(process_id)
    worker = node.workers.forget(process_id)
    node.log_forwarder.publish_reports(process_id)
    worker_state = node.scheduler.workers.get(process_id)
    reason = _describe_death(reason, process, worker, worker_state)
    node.processes.leave(process_id)
    node.process_queries.process_died(process_id)
    node.code_holders.process_died(process_id)
    node.processes.by_routing_id.pop(node.routing_id(process_id), None)
    if process is not None:
        node.loop.unwatch(process.control_channel.fileno())
        process.control_channel.close()
        if process.role == "observer":
            return
    started_calls = None if worker is None else _read_started_calls(node, worker)
    task_log = None
    if worker is not None and worker_state is not None:
        if worker_state.state == "STARTING":
            _record_failed_start(node, worker, worker_state, reason)
        if worker_state.had_at_most_once_tasks:
            task_log = node.workers.task_log(worker)
        _warn_of_open_calls(node, worker)
        if _has_crashed(worker, worker_state) and _should_record_crash(node, process_id):
            _record_death(
                node, WORKER_DIED, worker.label, reason, worker=process_id, process=process
            )
    if not skips_cleanup:
        announce_death(
            node, process_id, reason, process, started_calls=started_calls, task_log=task_log
        )
    has_failed_often = node.scheduler.failed_starts >= WORKER_STARTS_FAILED_MAX
    if has_failed_often and _is_fault_of_node(worker, worker_state):
        knobs.reached("WORKER_STARTS_FAILED_MAX")
        node.loop.stop(
            f"{WORKER_STARTS_FAILED_MAX} workers in a row died while they started; the"
            f" last one: {reason}"
        )
    node.peers.drop(process_id)
    node_directory.remove_sockets(node.directory, process_id)


def _is_fault_of_node(worker: WorkerProcess | None, state: WorkerState | None) -> bool:
    """Return whether a plain fork of the zygote has died while it started.

    A failed fork does not count, because the resources may soon be available. Nor does a worker
    that may have died in the new interpreter of its runtime_env.
    """
    if worker is None or state is None or state.state != "STARTING":
        return False
    return bool(worker.exec_error) and not worker.fork_error


def _warn_of_open_calls(node: Node, worker: WorkerProcess) -> None:
    is_final = worker.killed and not node.actor_manager.may_restart(worker.process)
    if is_final and node.workers.count_open_calls(worker):
        node.log_forwarder.warn(job_of(worker.env), killed_in_call(worker.label or "an actor"))


def _record_failed_start(
    node: Node, worker: WorkerProcess, state: WorkerState, reason: str
) -> None:
    # An external kill -9 does not show that workers fail to start.
    state.blameless = worker.status == signal.SIGKILL  # It never dumps core.
    if state.blameless:
        return
    failed_starts = node.workers.failed_starts
    if reason != failed_starts.last_reason or not node.scheduler.failed_starts:
        _log.warning(f"a worker failed to start: {reason}")
    failed_starts.last_reason = reason
    if not worker.fork_error:
        failed_starts.died(worker.env, reason)


def _is_last_driver(node: Node, process_id: bytes) -> bool:
    """Return whether an embedded node ends with this process, without awaiting its exit code."""
    awaits_exit = node.cluster is not None and node.driver_exits.is_watched(process_id)
    return node.embedded and set(node.processes.drivers) == {process_id} and not awaits_exit


def _describe_death(
    reason: str, process: Process | None, worker: WorkerProcess | None, state: WorkerState | None
) -> str:
    """Return the most specific cause that the node knows. `reason` may be empty."""
    if worker is not None and worker.fork_error:
        return f"it could not be forked: {worker.fork_error}"
    if state is not None and state.oom_reason:
        return state.oom_reason
    if worker is not None:
        return reason or describe_exit(worker.status, worker.last_line)
    if process is not None:
        return reason or ("it has closed its session" if process.sent_goodbye else "it has ended")
    return reason


def _has_crashed(worker: WorkerProcess, worker_state: WorkerState) -> bool:
    """Return whether a worker has failed, rather than been told to end."""
    if worker.killed or worker_state.blameless or worker_state.retiring:
        return False
    return bool(worker.status or worker.fork_error or worker_state.outstanding)


def _should_record_crash(node: Node, worker: bytes) -> bool:
    """Return whether to record the crash as a worker death. Otherwise its actors' deaths cover
    it."""
    manager = node.actor_manager
    hosted = manager.by_worker.get(worker, ())
    if any(manager.actors[each].reported_crash for each in hosted):
        return False  # The worker has recorded the exception.
    return not hosted or manager.may_restart(worker)


def _record_death(
    node: Node,
    kind: str,
    function: str,
    reason: str,
    *,
    worker: bytes,
    process: Process | None,
) -> None:
    pid = 0 if process is None else process.pid
    node.local_tables.failures.add_death(
        kind, function, reason, worker=worker, pid=pid, now=node.clock()
    )


def _read_started_calls(node: Node, worker: WorkerProcess) -> StartedCalls | None:
    """Return the actor calls that had started in a dead worker, if its actors may restart."""
    is_granted = node.cluster is not None and node.cluster.spillback_handlers.runs_remote_actor(
        worker.process
    )
    if not is_granted and not node.actor_manager.may_restart(worker.process):
        return None
    started_calls = node.workers.started_calls(worker)
    if is_granted and node.cluster is not None:
        node.cluster.spillback_handlers.keep_started_calls(worker.process, started_calls)
    return started_calls


def _may_report(node: Node, process_id: bytes, other: bytes) -> bool:
    """Return whether this node may report a death to `other`.

    Other nodes trust a client only about its own processes. The callers of a client's actors learn
    of a worker's death from the actors' state instead.
    """
    is_foreign = node_of(process_id) != node.node_id != node_of(other)
    return not is_foreign or node.role is Role.NODE


def _handle_last_rpcs(node: Node, process: Process, stream: Channel) -> None:
    """Handle the RPCs that the kernel accepted before the process died, and close its stream."""
    process.rpc_stream = None
    node.loop.unwatch(stream.fileno())
    received: list[bytes] = []
    with contextlib.suppress(errors.RemoteProtocolError):
        received, _alive = stream.drain()
    for packed in node.filter_forwards(process, received):
        node.handle_rpc(process, packed)
    node.deferred_calls.flush_process(process)
    if node.cluster is not None:
        node.cluster.direct_links.process_died(process)
        node.cluster.relays.flush_process(process)
    stream.close()


def announce_death(
    node: Node,
    process_id: bytes,
    reason: str,
    process: Process | None,
    *,
    may_run: bool = False,
    started_calls: StartedCalls | None = None,
    task_log: AtMostOnceRecord | None = None,
) -> None:
    """Notify the state machines and all interested processes of a death.

    Args:
        node: the process's own node, or the node that had leased the worker.
        process: the process's record, or None if it never completed the handshake.
        may_run: the worker is only unreachable and may still be running.
        started_calls: the actor calls that had started in the worker; None if unknown.
        task_log: the worker's log of at-most-once tasks; None if unknown.
    """
    text = f"worker {process_id.hex()} died: {reason}"
    cause = f"its {text}"
    if process is not None and process.role == "driver":
        text = f"driver {process_id.hex()} is gone: {reason}"
        cause = f"the program that served it (pid {process.pid}) is gone: {reason}"
    if node.cluster is not None:
        node.cluster.process_died(process_id)
    if process is not None:
        for other in sorted(process.death_subscribers):
            if _may_report(node, process_id, other):
                node.sender.send(other, messages.ProcessDied(process_id, text))
    worker = node.scheduler.workers.get(process_id)
    restarting = b"" if may_run else node.actor_manager.restartable_in(process_id)
    node.scheduler.worker_died(process_id, text, task_log, actor=restarting)
    if worker is not None:
        _drop_lineage_if_last(node, job_of(worker.env))
        if ends_with(worker.env) == SHARED_WORKER and node_of(process_id) == node.node_id:
            # The worker owns the tasks that its actors submitted.
            _announce_end(node, process_id.hex())
    actors = node.actor_manager.actors
    hosted = [each for each in node.actor_manager.by_worker.get(process_id, ()) if each in actors]
    end = _end_reason(node, process, reason)
    node.actor_manager.worker_died(
        process_id, cause, may_run=may_run, reason=end, started_calls=started_calls
    )
    for each in hosted:
        death = node.actor_manager.dead.get(each)
        if each not in actors and death is not None and death.crashed:
            class_name = death.class_name
            _record_death(node, ACTOR_DIED, class_name, cause, worker=process_id, process=process)
    unsubscribe(node, process_id)
    node.actor_manager.process_died(
        process_id, f"its creator died before its arguments came: {text}"
    )
    node.scheduler.client_died(process_id, is_done=process is not None and process.is_done)
    for each in node.restart_pins.remote_ended.keys() & set(started_calls or ()):
        node.revival.remove_journal(each)  # A last checkpoint may have written it again.
    _release_references(node, process_id, hosted, started_calls)
    node.store.process_died(process_id)
    node.processes.drop_function_waits(process_id)
    node.local_tables.metrics.process_died(process_id)
    if process is not None and process.role == "driver":
        _driver_ended(node, process)


def unsubscribe(node: Node, subscriber: bytes) -> None:
    """Remove a dead process or node from the subscribers of all processes."""
    remote_workers = {} if node.cluster is None else node.cluster.remote_workers
    for process in (*node.processes.by_id.values(), *remote_workers.values()):
        process.death_subscribers.discard(subscriber)


def _release_references(
    node: Node, process_id: bytes, hosted: list[ActorId], started_calls: StartedCalls | None
) -> None:
    """Release a dead process's references, or pin them until its actors have restarted."""
    actors = node.actor_manager.actors
    restarting = [each for each in hosted if each in actors and _keeps_references(actors[each])]
    restarting = restarting or _journaled_remote_actors(node, started_calls)
    if not restarting:
        node.objects.process_died(process_id)
        return
    if node.cluster is not None and node_of(process_id) != node.node_id:
        for actor in restarting:
            node.restart_pins.pin_journal_objects(actor, node.cluster.journals.objects_of(actor))
    node.restart_pins.worker_died(process_id, restarting)


def _end_reason(node: Node, process: Process | None, reason: str) -> EndReason:
    """Return the reason that zray.watch() reports for the actors of a dead process."""
    if node.loop.stopping or reason.startswith(NODE_STOPPED):
        return NODE_LOST
    return EXITED if process is not None and _has_exited(process) else CRASHED


def _has_exited(process: Process) -> bool:
    """Return whether a process is a driver that has ended normally."""
    return process.role == "driver" and process.sent_goodbye and not process.has_failed


def _keeps_references(actor: Actor) -> bool:
    return actor.spec.is_journaled or actor.spec.keeps_references


def _journaled_remote_actors(node: Node, started_calls: StartedCalls | None) -> list[ActorId]:
    """Return the other nodes' actors that ran in a dead worker and have a journal on this node."""
    return [
        actor
        for actor in started_calls or ()
        if node_of(actor) != node.node_id
        and actor not in node.restart_pins.remote_ended
        and (
            actor in node.restart_pins.remote_durable
            or os.path.exists(journal_path(node.journal_directory, actor))
        )
    ]


def _drop_lineage_if_last(node: Node, job: str) -> None:
    """Drop an ended job's lineage with its last worker, which may have added to it since the
    end."""
    if job in node.scheduler.ended_jobs and not any(
        job_of(worker.env) == job for worker in node.scheduler.workers.values()
    ):
        _forget_job(node, job)


def _driver_ended(node: Node, process: Process) -> None:
    node.driver_exits.when_exited(process.process_id, partial(_job_ended, node, process))
    _announce_end(node, process.process_id.hex())


def _announce_end(node: Node, owner: str) -> None:
    """End the work that a dead local process owned, on every node."""
    end_job(node, owner)
    if node.cluster is not None:  # It may have had workers on other nodes.
        node.cluster.job_ended(owner)


def _job_ended(node: Node, driver: Process, code: int | None) -> None:
    state, now = "succeeded" if _has_exited(driver) and not code else "failed", node.clock()
    if driver.is_cancelled:
        state = "stopped"
    node.local_tables.job_ended(driver.process_id, state, now, code)
    node.shared_tables.job_ended(driver.process_id, state, now, code)
    if node.embedded and node.processes.drivers.keys() <= {driver.process_id}:
        node.loop.stop(DRIVER_ENDED)


def end_job(node: Node, job: str) -> None:
    """End the actors and workers of a job whose local or remote driver is gone."""
    end_owned_work(node, job)
    # Detached actors still write to their job's lineage, so it stays until their last worker ends.
    used = {worker.env for worker in node.scheduler.workers.values()}
    if not any(job_of(env) == job != ends_with(env) for env in used):
        _forget_job(node, job)


def end_owned_work(node: Node, owner: str) -> None:
    """End the actors, placement groups and idle workers of a dead driver or other owner."""
    owner_text = "the actor that owns it" if is_actor_id(owner) else "its driver"
    for actor in [each for each in node.actor_manager.actors.values() if each.ends_with == owner]:
        node.actor_manager.kill(actor.actor, f"{owner_text} has ended", no_restart=True)
    node.scheduler.job_ended(owner)
    node.placement_groups.owner_died(bytes.fromhex(owner), f"{owner_text} has ended")


def _forget_job(node: Node, job: str) -> None:
    node.workers.stop_templates(job)
    node.objects.reconstruction.job_ended(job)
    node.local_tables.drop_lineage(job)
    if node.cluster is not None:
        node.cluster.lineage.job_ended(job)


def end_jobs_of_node(node: Node, lost_node: bytes) -> None:
    """End the jobs whose drivers were on a lost node."""
    jobs = {ends_with(worker.env) for worker in node.scheduler.workers.values()} - {SHARED_WORKER}
    jobs.update(job_of(worker.env) for worker in node.scheduler.workers.values())
    jobs.update(actor.ends_with for actor in node.actor_manager.actors.values())
    for job in sorted(jobs):
        if job and not is_actor_id(job) and node_of(bytes.fromhex(job)) == lost_node:
            end_job(node, job)
