"""Warns the drivers that wait for a deadlocked actor, once and with the result of `why`.

A worker reports its blocked calls, and repeats that while they last (actors/telemetry/stalls.py),
so a lost report or warning only comes later. A walk is no consistent snapshot, and may show a
phantom deadlock. A second walk must therefore find the same items.

The warning goes to the node of each caller, and from a worker's node to that of its job. The
driver's node drops duplicates, because each actor of a cycle reports it.
"""

from collections import OrderedDict
from typing import TYPE_CHECKING

from zray.errors import ClusterError
from zray.protocol import knobs
from zray.protocol.ids import NodeId, ProcessId, node_of
from zray.protocol.limits import WHY_STEPS_MAX
from zray.protocol.peer_messages import DeadlockWarning
from zray.protocol.rows import BlockedCall
from zray.protocol.why_steps import lines_of

from .cluster_queries import explain_step
from .wait_graph import DeadlockSearch, Explanation, WaitTarget

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

_CONFIRM_S = knobs.tunes(2.0)
"""The time between the two walks."""
_STEPS_MAX = knobs.tunes(1024)
"""The steps of one walk. The items beyond them count as able to go on."""
_SUBJECTS_MAX = knobs.tunes(10_000)
"""The subjects of warnings that a node remembers. A forgotten one may cause a second warning."""


class StallWarnings:
    """Examines the blocked calls of one node, with one query at a time."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._reports: dict[ProcessId, list[BlockedCall]] = {}
        """The latest report of each worker that is still to be examined."""
        self._is_examining = False
        self._shown: OrderedDict[tuple[ProcessId, str], None] = OrderedDict()

    def join(self, cluster: Cluster) -> None:
        cluster.members.on(DeadlockWarning, self._on_warning)

    def _on_warning(self, _peer: NodeId, warning: DeadlockWarning) -> None:
        self._deliver(warning)

    def on_blocked(self, worker: ProcessId, calls: list[BlockedCall]) -> None:
        """Handle CALLS_BLOCKED."""
        self._reports[worker] = calls
        if not self._is_examining:
            self._is_examining = True
            self._node.loop.spawn(self._examine())

    async def _examine(self) -> None:
        while self._reports:
            reports, self._reports = self._reports, {}
            suspects = [
                (worker, call, items)
                for worker, calls in reports.items()
                for call in calls
                if (items := (await self._search(worker, call)).deadlocked)
            ]
            await self._node.loop.sleep(_CONFIRM_S if suspects else 0)
            for worker, call, items in suspects:
                if (search := await self._search(worker, call)).deadlocked == items:
                    self._warn(call, search)
        self._is_examining = False

    async def _search(self, worker: ProcessId, call: BlockedCall) -> DeadlockSearch:
        search = DeadlockSearch(
            WaitTarget(node_of(worker), worker, call.call), steps_max=_STEPS_MAX
        )
        while (target := search.next_target()) is not None:
            try:
                search.explained(target, await explain_step(self._node, target))
            except ClusterError:
                search.explained(target, Explanation({"state": "UNEXPLAINED"}, [], []))
        return search

    def _warn(self, call: BlockedCall, search: DeadlockSearch) -> None:
        headline = (
            f"{call.name} is stalled by a deadlock, which only a timeout, a cancellation or a kill"
            " can end. A method must not wait for a call that is queued behind it: pass the needed"
            " values as arguments, or return and let that call go on with the work"
        )
        lines = [headline, *lines_of(search.result(WHY_STEPS_MAX))]
        # The first subject stands for all keys of a shard that have the same mistake.
        subjects = [f"{call.actor.hex()} {call.name}"]
        subjects += sorted(each.about.hex() for each in search.deadlocked if each.about)
        for caller in call.callers:
            self._deliver(DeadlockWarning(caller, subjects, lines))

    def _deliver(self, warning: DeadlockWarning) -> None:
        node, caller = self._node, warning.caller
        process = node.processes.by_id.get(caller)
        if process is not None and process.role == "worker":
            caller = bytes.fromhex(node.log_forwarder.job_of(caller)) or caller
        if node_of(caller) != node.node_id:
            if node.cluster is not None:
                node.cluster.members.send(
                    node_of(caller), DeadlockWarning(caller, warning.subjects, warning.lines)
                )
            return
        subjects = dict.fromkeys((caller, each) for each in warning.subjects)
        if self._shown.keys().isdisjoint(subjects):
            lines = [("node", True, each) for each in warning.lines]
            node.log_forwarder.show(caller.hex(), lines, option="errors")
        for each in subjects:
            self._shown[each] = self._shown.pop(each, None)
        while len(self._shown) > _SUBJECTS_MAX:
            self._shown.popitem(last=False)
