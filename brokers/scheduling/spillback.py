"""Workers of other nodes that run this node's tasks and actors.

What    What waits here for longer than a moment, or may not run here, asks another node for a
        worker. From then on this scheduler hands it ranges as to its own; the lender counts its
        resources and brings the messages (brokers/scheduling/remote_grants.py). So a task moves
        when there is a worker free for it, never into another queue: nothing is lost with a node
        but what it was running.
Never   sends; takes a node for anything but what its row of the load table says.
Spec    OSDI'18, section 4.2.2 (bottom-up scheduling); docs/explanation/cluster.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from zray.protocol.limits import BATCH_TASKS

from ..processes.jobs import Environment, ends_with
from ..resources.load_table import ALIVE, DRAINING, NodeLoad, estimate_wait_us
from ..resources.node_selection import DEFAULT, MOVE_US, SPREAD, Locality, Where, choose
from .feasibility import Places
from .group_states import GroupStates
from .state import Books
from .types import (
    ALONE,
    RUNNING,
    SHORT_US,
    TRIAL,
    Borrow,
    Claim,
    Claimed,
    ClaimRefused,
    GiveBack,
    MoveActors,
    Range,
    Shape,
    TaskClass,
    Unschedulable,
    WorkerState,
)
from .work_stealing import Rebalancing

PATIENCE_S = 0.005
"""What waits here for longer looks elsewhere."""
_REFUSED_S = 0.02
"""A node that had no worker to spare is not asked again before this."""
_IDLE_S, _IDLE_IN_NEED_S = 0.2, 0.005
"""A borrowed worker without work is given back after this: sooner where work waits somewhere."""
_STARVED_S = 0.25
"""What was dealt to a node, and has had no worker there for so long, goes to any. So does what has
waited for so long here while another node has room."""
_HELD_S = 2.0
"""What was lost and could run here, but for somebody who holds what it needs, looks by then for a
node where who holds that waits for it."""
_WORTH_US = 10_000.0
"""Work for which one more worker is asked for: fewer would spend it asking."""
_TINY_US = 50.0
"""A task that takes less time than its messages would is done here."""
_MESSAGE_BYTES = 12_000
"""To carry so many bytes of its arguments costs this node as much once more."""
_DEARER_MAX = 8
"""However long its arguments are, a task that turns out long keeps others here for no longer."""
_STALLED_S = 0.01
"""A worker that has not reported for so long is in the middle of a long task."""
_STREAM_S = 0.02
"""Batches of a stream follow each other sooner."""
_ASK_MAX = 64
"""Workers asked for at once for one shape."""


@dataclass(slots=True)
class _Request:
    node: bytes
    need: _Need
    patient: bool


@dataclass(slots=True)
class _Need:
    """A shape, or an actor's claim, that lacks workers."""

    shape: Shape
    placement: dict[str, int]
    count: int
    here: bool
    """It could run on this node, if that were idle."""
    actor: bytes | None = None
    leaves: bool = False
    """It is in vain to wait for its turn on this node."""


class Borrowing:
    """What this scheduler has borrowed, and asks for.

    Args:
        books: of the node's scheduler.
        places: where something may run.
        groups: which placement groups there are.
        rebalancing: takes work back for a borrowed worker that has none, or is wanted back.
        pump: hands out what can be handed out now.
    """

    def __init__(
        self,
        books: Books,
        places: Places,
        groups: GroupStates,
        *,
        rebalancing: Rebalancing,
        pump: Callable[[], None],
    ) -> None:
        self._books = books
        self._places = places
        self._rebalancing = rebalancing
        self._pump = pump
        self.table = places.table
        self.borrowed: dict[bytes, WorkerState] = {}
        self.requests: dict[int, _Request] = {}
        self.groups = groups
        self.in_cluster = False
        """Other nodes may come: what can't run here may wait for them."""
        self.is_cut_off: Callable[[bytes], bool] = lambda _node: False
        """Whether a node lives, and only the way to it is missing. Set in a cluster."""
        self._cut_off: set[bytes] = set()
        """Such nodes, for which something may wait."""
        self._waiting_since: dict[Shape | bytes, float] = {}
        self._next = 1
        self._dealt = 0
        self._whole = 0
        """Batches that were dealt whole."""
        self._stream: tuple[TaskClass | None, float, int] = None, 0.0, 0
        """Of the last batch that was dealt: its class, when that was, and how many tasks of that
        class have come since there was a pause."""
        self.incarnation = 0
        """Of this node, once the GCS has taken it in: an earlier life's rows are older than any."""
        self._revision = 0
        self.report(0.0)

    # -- this node, and others -------------------------------------------------------------------

    def report(self, now: float) -> NodeLoad:
        """Return this node's row as it is now, a newer one each time."""
        self._revision += 1
        books = self._books
        row = NodeLoad(
            self.table.own,
            self.incarnation,
            self._revision,
            books.resources.offered_total,
            books.resources.offered,
            self._places.labels,
            books.queues.task_count,
            int(min(1e12, self._wait_us(now))),
            state=ALIVE if books.takes_work else DRAINING,
        )
        self.table.changed_here(row)
        return row

    def _wait_us(self, now: float) -> float:
        books = self._books
        queued_us = 0.0
        for shape in books.queues.shapes_waiting():
            if self._places.may_run_here(shape.where, shape.amounts):
                queued_us += books.queues.counts[shape] * self._task_us(shape, now)
        if not queued_us:
            return 0.0
        busy = [
            max(worker.backlog_us, (now - worker.reported) * 1e6)
            for worker in books.workers.values()
            if worker.outstanding and worker.grant is not None and not worker.blocked
        ]
        cpus = max(1, books.resources.total.get("CPU", 0) // 10_000)
        return estimate_wait_us(queued_us, busy + [0.0] * (cpus - len(busy)))

    def _task_us(self, shape: Shape, now: float) -> float:
        """Return how long a task of this shape takes: its estimate, or what one takes right now."""
        estimate_us = self._books.queues.by_shape[shape][0].task_class.estimate_us
        for worker in self._books.running.get(shape, {}).values():
            if worker.outstanding and not worker.blocked and now - worker.reported > PATIENCE_S:
                estimate_us = max(estimate_us, (now - worker.reported) * 1e6)
        return estimate_us

    def stays(self, shape: Shape, now: float) -> bool:
        """Return whether tasks of this shape are so short that they are best done here.

        One that takes less time than its messages would, or has not run yet, so that nobody
        knows; as long as those here get on with it. The least that one takes counts: on busy CPUs
        the mean grows with what others do, and to borrow would make them busier.
        """
        work = self._books.queues.by_shape[shape][0]
        head = work.task_class
        dearer = min(1 + len(work.payload) / work.count / _MESSAGE_BYTES, _DEARER_MAX)
        is_long = head.least_us >= _TINY_US * dearer or head.estimate_us >= SHORT_US * dearer
        if head.has_run and is_long:
            return False
        return self._places.may_run_here(shape.where, shape.amounts) and any(
            worker.lender is None
            and worker.outstanding
            and not worker.blocked
            and now - worker.reported < _STALLED_S * dearer
            for worker in self._books.running.get(shape, {}).values()
        )

    def heard(self, row: NodeLoad) -> None:
        """Another node's row has come from itself; with the first one it is there, and lends."""
        self.in_cluster = True
        self.table.heard(row)

    def offered(self, row: NodeLoad, now: float) -> None:
        """OFFER: a node has workers free that we may not know of; it has not refused those."""
        self._places.refused_until.pop(row.node, None)
        self.heard(row)
        self.seek(now)

    def node_lost(self, node: bytes) -> list[bytes]:
        """It is gone, with the workers it had lent: returns those, whose death is to be told."""
        self.table.left(node)
        self._cut_off.add(node)
        self._places.refused_until.pop(node, None)
        self.requests = {
            number: request for number, request in self.requests.items() if request.node != node
        }
        self._drop_hopeless()
        return [worker.process for worker in self.borrowed.values() if worker.lender == node]

    def group_gone(self, group: bytes, reason: str) -> None:
        """A placement group was removed: what waits for it fails."""
        self.groups.is_gone(group, reason)
        self._drop_hopeless()

    def _drop_hopeless(self) -> None:
        books = self._books
        for shape in books.queues.shapes_waiting():
            reason = self.why_nowhere(shape.where, shape.amounts)
            if reason:
                for work in books.queues.take(shape):
                    self.refuse(work, reason)
        for claim in list(books.claims):
            reason = self.why_nowhere(claim.where, claim.placement)
            if reason:
                books.claims.remove(claim)
                self.refuse_claim(claim, reason)

    def refuse(self, work: Range, reason: str) -> None:
        """A range can run nowhere, and never will."""
        client, group = work.task_class.client, self.groups.gone_of(work.shape.where.group)
        for name, items in work.by_name(range(work.low, work.high)):
            refused = Unschedulable(client, work.first, list(items), name, reason, group)
            refused.is_again = work.is_again
            self._books.commands.append(refused)

    def refuse_claim(self, claim: Claim, reason: str) -> None:
        """The same of an actor."""
        group = self.groups.gone_of(claim.where.group)
        self._books.commands.append(ClaimRefused(claim.actor, reason, group))

    @property
    def nodes(self) -> dict[bytes, NodeLoad]:
        """The rows of the other nodes, by their ids."""
        return {node: row for node, row in self.table.rows.items() if node != self.table.own}

    # -- where something goes --------------------------------------------------------------------

    def why_nowhere(self, where: Where, amounts: Mapping[str, int]) -> str:
        """Return why nothing can come of waiting, "" where something may."""
        if where.group and (reason := self.groups.why_gone(where.group)):
            return reason
        if where.node and not where.soft and where.node not in self.table.rows:
            if not self.is_cut_off(where.node):
                return f"it is to run on node {where.node.hex()}, which is not alive"
            self._cut_off.add(where.node)
        if not self.in_cluster and where.rules and not self._places.may_run_here(where, {}):
            return "the node does not have the labels it asks for"
        return ""

    def in_turn(self, where: Where, amounts: Mapping[str, int]) -> Where:
        """Return where something with SPREAD goes: the next node of those that could have it."""
        if where.strategy != SPREAD or not self.table.has_others():
            return where
        self._dealt += 1
        node = choose(where.request(amounts), self.table, seed=self._dealt, now=0.0)
        return where if node is None else replace(where, node=node, soft=True, strategy=DEFAULT)

    def deal(self, work: Range) -> list[Range]:
        """Divide a range with SPREAD among the nodes, in turn."""
        shape = work.shape
        request = shape.where.request(shape.amounts)
        table = self.table
        nodes = [node for node in table.candidates if request.may_run_on(table, node)]
        if not nodes or not table.has_others():
            return [work]
        count = work.high - work.low
        if self._in_stream(work.task_class, count) and work.task_class.is_quick(count):
            nodes = [nodes[self._whole % len(nodes)]]  # The next batch goes to the next node.
            self._whole += 1
        parts: list[Range] = []
        low = work.low
        each, more = divmod(count, len(nodes))
        for step in range(min(count, len(nodes))):
            node = nodes[(self._dealt + step) % len(nodes)]
            high = low + each + (step < more)
            part = work.tail(low).head(high)
            dealt = replace(shape.where, node=node, soft=True, strategy=DEFAULT)
            part.shape = shape.at(dealt)
            parts.append(part)
            low = high
        self._dealt += count
        return parts

    def _in_stream(self, task_class: TaskClass, count: int) -> bool:
        """Whether a batch is one of many of its class, that come one after the other."""
        now, (last, ended, before) = self._books.now, self._stream
        if last is not task_class or now - ended > _STREAM_S:
            before = 0
        self._stream = task_class, now, before + count
        return before >= BATCH_TASKS

    def near_inputs(self, work: Range, locality: Locality, now: float) -> Shape:
        """Return the shape of a range whose inputs may be elsewhere: with the node that is best."""
        shape, table = work.shape, self.table
        bound = bool(shape.where.node) or shape.where.strategy == SPREAD
        cheap = locality.fetch_us(table.own) <= MOVE_US
        if bound or cheap or not table.has_others():
            return shape
        self.report(now)
        self._dealt += 1
        request = shape.where.request(shape.amounts)
        node = choose(request, table, locality=locality, seed=self._dealt, now=now)
        if node is None:
            return shape
        table.sent(node, (work.high - work.low) * work.task_class.estimate_us, now)
        where = replace(shape.where, node=node, soft=True, near=True)
        return shape.at(where)

    # -- asking ----------------------------------------------------------------------------------

    @property
    def needs_tick(self) -> bool:
        """Whether something waits that another node might run."""
        return self.table.has_others() and (
            bool(self._books.claims) or bool(self._books.queues.task_count)
        )

    def seek(self, now: float) -> None:
        """Ask for workers for what waits too long."""
        if not self.table.has_others():
            return
        needs = self._needs(now)
        if not needs:
            return
        self.report(now)
        self._make_way(needs)
        asked: dict[Shape, int] = {}
        claims: set[bytes | None] = set()
        for request in self.requests.values():
            if request.need.actor is None:
                shape = request.need.shape
                asked[shape] = asked.get(shape, 0) + 1
            claims.add(request.need.actor)
        for need in needs:
            if need.actor is None:
                self._ask(need, need.count - asked.get(need.shape, 0), now)
            elif need.actor not in claims:
                self._ask(need, 1, now)

    def _needs(self, now: float) -> list[_Need]:
        books = self._books
        before, self._waiting_since = self._waiting_since, {}
        needs: list[_Need] = []
        starved: list[Shape] = []
        gives_up = False
        # An actor keeps its CPU; that of a task is free in a moment, or of one behind it.
        changes_hands = any(
            worker.pooled and worker.outstanding and not worker.blocked and worker.lender is None
            for worker in books.workers.values()
        )
        for shape in books.queues.shapes_waiting():
            since = self._waiting_since[shape] = before.get(shape, now)
            here = self._places.may_run_here(shape.where, shape.amounts)
            if here and (now - since < PATIENCE_S or self._places.fits_here(shape)):
                continue  # A worker is free in a moment, or on its way.
            if shape.care == TRIAL and books.is_tried(shape):
                continue
            task_us = self._task_us(shape, now)
            if here and self.stays(shape, now):
                continue
            if self._is_starved(shape, now - since):
                starved.append(shape)
                continue
            if not here and not self._places.could_run(shape):
                continue  # It waits for a node that is to come.
            if shape.was_lost and now - since > _HELD_S:
                here = False
            count = books.queues.counts[shape]
            worth = -int(-count * task_us // _WORTH_US)
            count = max(1, min(count, worth, _ASK_MAX))
            leaves = shape.was_lost or not changes_hands or now - since > _STARVED_S
            needs.append(_Need(shape, shape.amounts, count, here, leaves=leaves))
        for claim in books.claims:
            if claim.is_loan:
                continue
            since = self._waiting_since[claim.actor] = before.get(claim.actor, now)
            may = claim.where.without_wishes()
            if now - since > _STARVED_S and may is not claim.where:
                claim.where, gives_up = may, True
            need = self._need_of(claim)
            if need is None or (need.here and now - since < PATIENCE_S):
                continue
            if not need.here and not self._places.could_run(
                Shape(need.placement, claim.env, claim.where)
            ):
                continue
            need.leaves = claim.was_lost or not changes_hands or now - since > _STARVED_S
            needs.append(need)
        for shape in starved:
            self._free_from_node(shape)
        needs.sort(key=lambda need: not need.shape.was_lost)
        if starved or gives_up:
            self._pump()  # This node may have room for them, and no other event need come.
        return needs

    def _need_of(self, claim: Claim) -> _Need | None:
        if self._places.claim_fits_here(claim):
            return None
        placement = dict(claim.placement)
        for name, units in claim.resources.items():
            placement[name] = max(units, placement.get(name, 0))
        shape = Shape(claim.resources, claim.env, claim.where)
        here = self._places.may_run_here(claim.where, placement)
        return _Need(shape, placement, 1, here, claim.actor)

    def _is_starved(self, shape: Shape, waited_s: float) -> bool:
        where = shape.where
        return (
            where is not where.without_wishes()
            and waited_s > _STARVED_S
            # What was dealt out evenly stays so while each node gets on with its part.
            and (where.near or not self._books.running.get(shape))
        )

    def _free_from_node(self, shape: Shape) -> None:
        """What prefers a node that has no room goes to any."""
        anywhere = shape.at(shape.where.without_wishes())
        for work in self._books.queues.take(shape):
            work.shape = anywhere
            self._books.queues.add(work)

    def _make_way(self, needs: list[_Need]) -> None:
        """Something waits: what we have borrowed and have no work for others can use."""
        waiting = {need.shape for need in needs}
        wanted = {need.shape.where.node for need in needs}
        for worker in list(self.borrowed.values()):
            if b"" not in wanted and worker.lender not in wanted:
                continue  # What waits for another node gains nothing.
            if worker.pooled and not worker.outstanding and worker.shape not in waiting:
                self._give_back(worker)

    def _ask(self, need: _Need, count: int, now: float) -> None:
        table = self.table
        request = need.shape.where.request(need.placement)
        avoid = {node for node, until in self._places.refused_until.items() if now < until}
        if need.leaves:
            avoid.add(table.own)
        while count > 0:
            node = choose(
                request, table, seed=self._next, now=now, avoid=avoid, free_only=need.here
            )
            if node is None or node == table.own or node in avoid:
                return
            fits = table.fits_now(node, need.placement)
            # Its lender can't know that it is to run alone: here others make room for it.
            has_company = need.here and need.shape.care == ALONE and not table.is_idle(node)
            if has_company or (not fits and (need.here or self._waits_at(node, need.shape))):
                avoid.add(node)
                continue
            table.sent(node, 0.0, now, need.placement)
            number, self._next = self._next, self._next + 1
            self.requests[number] = _Request(node, need, not fits)
            self._books.commands.append(
                Borrow(
                    node,
                    number,
                    dict(need.placement),
                    dict(need.shape.amounts),
                    need.shape.env,
                    need.actor is not None,
                    not need.here,
                    need.shape.was_lost,
                )
            )
            count -= 1

    def _waits_at(self, node: bytes, shape: Shape) -> bool:
        return any(
            each.patient and each.node == node and each.need.shape.was_lost == shape.was_lost
            for each in self.requests.values()
        )

    # -- answers ---------------------------------------------------------------------------------

    def lent(
        self, node: bytes, number: int, worker: bytes | None, gpu_ids: tuple[str, ...], now: float
    ) -> None:
        """LENT: a worker, or word that there is none."""
        request = self.requests.get(number)
        if request is None or request.node != node:
            if worker is not None:
                self._books.commands.append(GiveBack(worker, node))
            return
        del self.requests[number]
        need = request.need
        if worker is None:
            self.table.taken_back(node, need.placement)
            self._places.refused_until[node] = now + _REFUSED_S
            return
        state = WorkerState(worker, need.shape.env)
        state.state = RUNNING
        state.lender = node
        state.gpu_ids = gpu_ids
        books = self._books
        books.now = now
        books.workers[worker] = self.borrowed[worker] = state
        if need.actor is not None:
            state.pooled = False
            if books.withdraw(need.actor):
                books.commands.append(Claimed(need.actor, worker, None))
            else:
                self._give_back(state)  # It has found a place here, or has ended.
            return
        state.shape = need.shape
        state.idle_since = now
        books.running.setdefault(need.shape, {})[worker] = state
        if ends_with(state.env) in books.ended_jobs and not books.queues.task_count:
            self._give_back(state)
        self._pump()
        if not state.outstanding and worker in self.borrowed:
            self._rebalancing.run(now)

    def adopt(self, worker: bytes, lender: bytes, env: Environment) -> None:
        """A worker that a dead node had borrowed for an actor is this node's to give work to."""
        state = WorkerState(worker, env)
        state.state, state.lender, state.pooled = RUNNING, lender, False
        self._books.workers[worker] = self.borrowed[worker] = state

    # -- giving back -----------------------------------------------------------------------------

    def idle(self, worker: WorkerState) -> None:
        """A borrowed worker has nothing to do: it waits a moment for more."""
        worker.blocked = False
        worker.idle_since = self._books.now
        if worker.retiring or worker.recalled:
            self._give_back(worker)

    def want_back(self, process: bytes, *, if_idle: bool = False) -> None:
        """WANTED_BACK: its node needs it when it has done what it is at; or only what is idle."""
        worker = self.borrowed.get(process)
        if worker is None:
            return  # It has crossed our GIVE_BACK.
        if not worker.pooled:
            if not if_idle:
                self._books.commands.append(MoveActors(process))
            return
        if if_idle and worker.outstanding:
            return
        worker.recalled = True
        if not worker.outstanding:
            self._give_back(worker)
        elif not worker.reclaiming:
            self._rebalancing.reclaim_rest(worker)

    def sweep(self, now: float) -> None:
        """Give back what has had nothing to do for a while: a short one, where others wait.

        And refuse what has waited for a node that was cut off, and is dead by now.
        """
        if any(not self.is_cut_off(node) for node in self._cut_off):
            self._cut_off = set(filter(self.is_cut_off, self._cut_off))
            self._drop_hopeless()
        idle = [each for each in self.borrowed.values() if each.pooled and not each.outstanding]
        if not idle:
            return
        others_wait = any(row.queue_tasks for row in self.nodes.values())
        for worker in idle:
            if now - worker.idle_since > (_IDLE_IN_NEED_S if others_wait else _IDLE_S):
                self._give_back(worker)

    def job_ended(self, job: str) -> None:
        """Give back the workers of a job, those that are at work when they have done it."""
        for worker in list(self.borrowed.values()):
            if worker.pooled and ends_with(worker.env) == job:
                worker.retiring = True
                if not worker.outstanding:
                    self._give_back(worker)

    def _give_back(self, worker: WorkerState) -> None:
        if worker.blameless:
            return  # It is being killed: its node will say when it is dead.
        books = self._books
        self.forget(worker.process)
        del books.workers[worker.process]
        if worker.shape is not None:
            books.running.get(worker.shape, {}).pop(worker.process, None)
            worker.shape = None
        assert worker.lender is not None
        # The next borrower would count the calls of max_calls from the beginning.
        spent = worker.retiring or bool(worker.calls)
        books.commands.append(GiveBack(worker.process, worker.lender, spent))

    def forget(self, process: bytes) -> None:
        """A borrowed worker has died."""
        self.borrowed.pop(process, None)

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        self.table.check()
        self.groups.check()
        workers = self._books.workers
        assert self.borrowed.keys() == {
            each.process for each in workers.values() if each.lender is not None
        }
        for worker in self.borrowed.values():
            assert worker.grant is None, "the lender counts its resources"
            assert worker.state == RUNNING
            if worker.recalled and worker.pooled:
                assert worker.outstanding or worker.blameless, "kept for nothing"
