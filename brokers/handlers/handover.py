"""Takes over the calls of exiting processes: the I/O layer of actor_manager/kept_calls.py.

A node keeps the calls of its own processes. The node of a remote driver ends with that driver, so
it passes the calls on to the node that runs their actor, which first copies their arguments.
"""

import contextlib
import json
import logging
import os
from collections import Counter
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from zray import errors
from zray.host.fsync import write_atomically
from zray.protocol import messages, peer_messages
from zray.protocol.ids import ActorId, NodeId, ObjectId, ProcessId, node_of
from zray.protocol.limits import HANDOVER_WAIT_S
from zray.protocol.purposes import Purpose
from zray.protocol.roles import Role
from zray.protocol.rows import ActorStatus, CallsToKeep

from ..actor_manager import kept_calls
from ..actor_manager.kept_calls import KeptCalls
from ..objects.types import KEPT_CALLS_HOLDER
from ..processes.jobs import ends_with

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node
    from ..processes.registry import Process

_log = logging.getLogger(__name__)

_COPY_POLL_S = 0.005
_COUNT_FILE = "kept-calls.json"
_RECORD_S = 1.0
_KILL_GRACE_S = 2.0
"""The time that a worker of an ended job gets for its handover, before it is killed."""


class Handovers:
    """The calls that one node keeps for exited processes."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.kept = KeptCalls()
        self._recorded = 0
        """The count in the node's directory, from which the next node learns of a loss."""
        self._will_record = False

    def join(self, cluster: Cluster) -> None:
        cluster.members.on_request(peer_messages.HandOver, self._on_peer_request)
        cluster.members.on(peer_messages.KeptCalls, self._on_peer_calls)
        cluster.members.on(peer_messages.CallsAnswered, self._on_peer_answers)

    # -- The exiting process ---------------------------------------------------------------------

    def on_watch(self, process: Process, actor: ActorId) -> None:
        """Note whether a worker has got a handle to an actor that may outlive it."""
        worker = self._node.scheduler.workers.get(process.process_id)
        own = self._node.actor_manager.actors.get(actor)
        if worker is not None and (own is None or own.ends_with != ends_with(worker.env)):
            process.calls_other_owners = True

    def delay_kill(self, worker: ProcessId) -> bool:
        """Let a worker whose owner has ended hand over its calls. Return False if it has none."""
        node = self._node
        process, state = node.processes.by_id.get(worker), node.scheduler.workers.get(worker)
        if process is None or state is None or not process.calls_other_owners or state.oom_reason:
            return False
        owner = ends_with(state.env)
        if owner not in node.scheduler.ended_jobs:
            return False
        node.workers.expect_kill(worker)
        node.sender.notify(worker, messages.OwnerEnded(owner))
        node.loop.call_at(node.loop.now + _KILL_GRACE_S, partial(node.workers.kill, worker))
        return True

    async def hand_over(self, caller: ProcessId, rpc: messages.HandOver) -> None:
        """Handle HAND_OVER."""
        node = self._node
        if node.cluster is None or node.role is Role.NODE:
            self._keep(caller, rpc.batch)
            return
        refs = [ref for each in rpc.batch.calls for ref in each.refs]
        request = peer_messages.HandOver(caller=caller, batch=rpc.batch, objects=self._own(refs))
        try:
            reply = await node.cluster.members.request(
                rpc.keeper, request, peer_messages.HandOverReply, HANDOVER_WAIT_S
            )
        except errors.ClusterError as error:
            raise errors.ClusterError(f"node {rpc.keeper.hex()} took no calls: {error}") from None
        if reply.error:
            kind = errors.PendingCallsLimitError if reply.is_full else errors.ClusterError
            raise kind(reply.error)

    def _own(self, refs: list[ObjectId]) -> list[tuple[ObjectId, list[ObjectId]]]:
        """Return the values among these, and within them, that end with this node."""
        directory = self._node.objects
        found: dict[ObjectId, list[ObjectId]] = {}
        while refs:
            entry = directory.entries.get(object_id := refs.pop())
            if entry is None or entry.is_actor or entry.outcome is None or object_id in found:
                continue
            if not directory.is_foreign(object_id):
                found[object_id] = [*entry.contained]
                refs += entry.contained
        return [*found.items()]

    # -- The keeper ------------------------------------------------------------------------------

    async def _on_peer_request(
        self, peer: NodeId, request: peer_messages.HandOver
    ) -> peer_messages.HandOverReply:
        node, batch = self._node, request.batch
        assert node.cluster is not None
        if node.cluster.members[peer].role is Role.GATEWAY:
            from ..peers.authorization import reason_to_refuse  # Only a cluster needs it.

            for each in batch.calls:
                each.refs = [batch.actor]
                if reason := reason_to_refuse(each.call):
                    return peer_messages.HandOverReply(error=reason)
            request.objects = []
        copies = [object_id for object_id, _nested in request.objects]
        node.objects.add_refs(KEPT_CALLS_HOLDER, copies)
        try:
            await self._copy(peer, request.objects)
            self._keep(request.caller, batch)
        except errors.ZrayError as error:
            is_full = isinstance(error, errors.PendingCallsLimitError)
            return peer_messages.HandOverReply(error=str(error), is_full=is_full)
        finally:
            self._release(copies)
        return peer_messages.HandOverReply()

    async def _copy(self, peer: NodeId, objects: list[tuple[ObjectId, list[ObjectId]]]) -> None:
        """Pull the objects of a node that is about to leave."""
        directory, loop = self._node.objects, self._node.loop
        for object_id, nested in objects:
            entry = directory.entries[object_id]
            missing = [each for each in nested if each not in entry.contained]
            directory.add_nested_refs(object_id, entry, missing)
        copies = [object_id for object_id, _nested in objects]
        directory.locate(KEPT_CALLS_HOLDER, copies, Purpose.GET)
        while any(KEPT_CALLS_HOLDER in directory.entries[each].waiters for each in copies):
            await loop.sleep(_COPY_POLL_S)
        entries = [directory.entries[each] for each in copies]
        is_complete = all(each.outcome is not None and not each.is_remote for each in entries)
        if peer not in directory.nodes or not is_complete:
            raise errors.ObjectLostError("the actor's node could not copy their arguments")

    def _keep(self, caller: ProcessId, batch: CallsToKeep) -> None:
        self.kept.add(caller, batch)
        self._perform()
        self._record_count()  # The caller exits once it has the reply.

    def on_states(self, states: list[ActorStatus]) -> None:
        """Handle the ACTOR_STATE of actors that this node watches itself."""
        for status in states:
            self.kept.on_status(status)
        self._perform()

    def on_answers(self, rpc: messages.CallsAnswered) -> None:
        """Handle CALLS_ANSWERED of a local worker."""
        node = self._node
        if node.cluster is None or rpc.keeper == node.node_id:
            self.kept.on_answered(rpc.caller, rpc.numbers, rpc.read)
            self._perform()
        else:
            fields = (rpc.keeper, rpc.caller, rpc.numbers, rpc.read)
            node.cluster.members.send(rpc.keeper, peer_messages.CallsAnswered(*fields))

    def _on_peer_answers(self, _peer: NodeId, message: peer_messages.CallsAnswered) -> None:
        self.kept.on_answered(message.caller, message.numbers, message.read)
        self._perform()

    def _on_peer_calls(self, peer: NodeId, message: peer_messages.KeptCalls) -> None:
        if message.worker in self._node.processes.by_id:
            calls = messages.KeptCalls(peer, message.caller, message.incarnation, message.calls)
            self._node.sender.notify(message.worker, calls)

    def close(self) -> None:
        self.kept.close("the node that kept them has stopped")
        for command in self.kept.commands.take():
            if isinstance(command, kept_calls.ReportLoss):
                self._report(command)
        self._record_count()

    def _perform(self) -> None:
        node = self._node
        commands = self.kept.commands.take()
        for command in commands:
            if isinstance(command, kept_calls.Hold):
                node.objects.add_refs(KEPT_CALLS_HOLDER, command.objects)
            elif isinstance(command, kept_calls.Release):
                self._release(command.objects)
            elif isinstance(command, kept_calls.ReportLoss):
                self._report(command)
            elif isinstance(command, kept_calls.SendCalls):
                self._send(command)
            elif isinstance(command, kept_calls.Watch):
                self._watch(command.actor)
        if self.kept.count < self._recorded:
            if not self.kept.count:
                self._record_count()
            elif not self._will_record:
                self._will_record = True
                node.loop.call_at(node.loop.now + _RECORD_S, self._record_count)

    def _release(self, objects: list[ObjectId]) -> None:
        # Deferred like any REMOVE_REF, because the worker's ADD_REF may still be unread.
        self._node.releases.append((KEPT_CALLS_HOLDER, [*Counter(objects).items()], []))

    def _watch(self, actor: ActorId) -> None:
        node, cluster = self._node, self._node.cluster
        if cluster is not None and cluster.membership.owner_node_of(actor) != node.node_id:
            cluster.actor_subscriptions.watch(node.node_id, actor)
        else:
            node.actor_manager.watch(node.node_id, actor)

    def _send(self, command: kept_calls.SendCalls) -> None:
        node, worker = self._node, command.worker
        fields = (command.caller, command.incarnation, command.calls)
        if node.cluster is None or node_of(worker) == node.node_id:
            node.sender.notify(worker, messages.KeptCalls(node.node_id, *fields))
        else:
            node.cluster.members.send(node_of(worker), peer_messages.KeptCalls(worker, *fields))

    # -- Losses ----------------------------------------------------------------------------------

    def _record_count(self) -> None:
        self._will_record, count = False, self.kept.count
        if count == self._recorded:
            return
        self._recorded, path = count, os.path.join(self._node.directory, _COUNT_FILE)
        try:
            if count:
                write_atomically(
                    path, json.dumps({"format": 1, "calls": count}).encode(), sync=False
                )
            else:
                Path(path).unlink(missing_ok=True)
        except OSError as error:
            _log.warning(f"the number of kept calls, {count}, cannot be recorded: {error}")

    def report_earlier_loss(self) -> None:
        """Count the calls that the previous node in this directory has kept when it died."""
        node = self._node
        path = Path(node.directory, _COUNT_FILE)
        try:
            count = int(json.loads(path.read_bytes())["calls"])
        except FileNotFoundError:
            return
        except OSError, ValueError, KeyError, TypeError:  # A power loss may leave it empty.
            count = 0
        text = (
            f"up to {count or 'an unknown number of'} calls of exited programs may not have run:"
            " the previous node in this directory has died while it kept them"
        )
        _log.warning(text)
        failures = node.local_tables.failures
        failures.add_loss("", text, count or 1, sender=node.node_id, now=node.clock())
        with contextlib.suppress(OSError):
            path.unlink()

    def _report(self, loss: kept_calls.ReportLoss) -> None:
        node = self._node
        text = (
            f"{loss.count} calls that process {loss.caller.hex()} has sent to actor"
            f" {loss.actor.hex()} before its exit may not have run: {loss.reason}"
        )
        _log.warning(f"{loss.method}: {text}")
        node.local_tables.failures.add_loss(
            loss.method, text, loss.count, sender=loss.caller, now=node.clock()
        )
