"""Placement groups of one node: asked for, reserved here, and coordinated where that falls to it.

What    PlacementGroups answers what clients ask of groups, follows the table, obeys the coordinator
        with what is reserved here, and ends what runs in a group that is removed. What must outlive
        a node is in the table (brokers/placement_groups/table.py).
Never   decides where a bundle goes (brokers/placement_groups/coordinator.py), or whether it fits
        (reservations.py).
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

from zray import errors
from zray.protocol import peer_messages
from zray.protocol.ids import GROUP_ID_BYTES, OBJECT_ID_BYTES, NodeId, node_of

from ..actor_manager.manager import Dispatcher
from ..peers.members import Members
from ..peers.membership import Membership
from ..processes.log_forwarding import PrintedLines
from ..processes.loop import Loop
from ..processes.outcomes import error_outcome
from ..processes.registry import Process, Processes
from ..processes.sender import Post
from ..resources.bundles import Accounts
from ..scheduling.scheduler import Scheduler
from . import coordinator, reservations, transactions
from . import table as group_table
from .coordinator_election import Coordination
from .reservations import Reservations
from .store import GroupStore, OwnStore
from .strategies import why_impossible
from .table import GroupSpec, GroupTable

_TICK_S = 0.05
"""While something is under way."""
_WAITING_S = 0.25
"""While groups wait for resources, the time between ticks doubles up to this."""
_QUIET_S = 0.5
_LEAVING_S = 0.005
"""While workers of a removed group end."""
_IMPOSSIBLE_S = 2.0
"""A group that no nodes could hold for so long is warned of: they may be about to come."""
_KINDS_MAX = 8
"""Warnings consider so many kinds of waiting groups per job, so that a look has a bounded cost."""
_ENDS_MAX = 1000
"""Removals of one owner's groups in flight: the queue of the GCS session is bounded."""


class WaitingGroup(NamedTuple):
    """The oldest of a job's waiting groups that ask for the same."""

    spec: GroupSpec
    problem: str
    """Why no nodes could hold it, or ""."""
    others: int
    """How many more there are."""


class PlacementGroups:
    """See the module's docstring.

    Args:
        node: this one.
        accounts: its resources.
        loop: of this node.
        post: the ways to its processes.
        processes: those that are connected.
        scheduler: whose workers run in groups.
        dispatcher: whose actors do.
        printed: where a driver reads that its group can't be placed.
        job_of: returns the job a process belongs to, in hex.
        owner_of: returns the owner, in hex, of what a process or an actor in it creates.
        watch_owner: asks for owner_left() when an actor, given in hex, is dead.
        random_bytes: returns so many.
    """

    def __init__(
        self,
        node: NodeId,
        accounts: Accounts,
        *,
        loop: Loop,
        post: Post,
        processes: Processes,
        scheduler: Scheduler,
        dispatcher: Dispatcher,
        printed: PrintedLines,
        job_of: Callable[[Process], str],
        owner_of: Callable[[Process, bytes], str],
        watch_owner: Callable[[str], None],
        random_bytes: Callable[[int], bytes],
    ) -> None:
        self._node = node
        self._accounts = accounts
        self._loop = loop
        self._post = post
        self._processes = processes
        self._scheduler = scheduler
        self._dispatcher = dispatcher
        self._printed = printed
        self._job_of = job_of
        self._owner_of = owner_of
        self._watch_owner = watch_owner
        self._random_bytes = random_bytes
        self._members: Members | None = None
        """None where there are no other nodes."""
        self.table = GroupTable()
        self.reservations = Reservations(accounts)
        self.store: GroupStore | None = None
        """None where nobody has asked yet, or the cluster's is not known yet."""
        self.coordination = Coordination(
            node,
            self.table,
            loop=loop,
            borrowing=scheduler.borrowing,
            store=lambda: self.store,
            ask=self._ask_node,
            end=self._end_groups_of,
            rouse=self.rouse,
        )
        self._awaited: dict[bytes, list[Callable[[], None]]] = {}
        """By group: whom to answer when this node has heard of its creation or removal."""
        self._looked_up: set[bytes] = set()
        self._ending: set[bytes] = set()
        self._impossible: dict[bytes, float | None] = {}
        """Drivers here with groups that nobody could hold, since when; None: they were told."""
        self.is_due = False
        """Something has changed: serve() is wanted at once."""
        self._next = self._warn_at = 0.0
        self._waiting_s = _TICK_S

    def join(self, members: Members, membership: Membership) -> None:
        """There may be other nodes from now on."""
        self._members = members
        self.coordination.join(members, membership)

    def rouse(self) -> None:
        """Something has changed: serve() is wanted at once."""
        self.is_due = True

    def use_gcs(self, session: Any) -> None:
        """The cluster's table is to be used from now on."""
        from .gcs_store import GcsStore

        self.store = GcsStore(session, self._changed)

    # -- what clients ask ------------------------------------------------------------------------

    def ask(self, process: Process, op: str, arguments: list[Any]) -> None:
        """GROUP: answer a request, now or when the table has."""
        answer = partial(self._post.answer, process)
        rule = _OPS.get(op)
        if rule is None:
            raise errors.RemoteProtocolError(f"there is no request {op!r} about placement groups")
        rule(self, process, arguments, answer)

    def _create(self, process: Process, fields: list[Any], answer: _Answer) -> None:
        group = process.identity + self._random_bytes(GROUP_ID_BYTES - len(process.identity))
        job = bytes.fromhex(self._job_of(process))
        options, creator = fields[:5], fields[5:]
        owner = self._owner_of(process, _creator(*creator) if len(creator) == 1 else b"")
        spec = group_table.read_spec(group, options, job, bytes.fromhex(owner))

        def took(is_made: Any, error: Exception | None) -> None:
            if error is None and not is_made:
                error = errors.NameTakenError(
                    f"there is a placement group {spec.name!r} already: take another name, or"
                    " find it with get_placement_group()"
                )
            if error is not None:
                self._awaited.pop(group, None)
                answer(None, error)

        # Whoever asks for its state next must find it: so the answer waits for the table's word.
        self._awaited[group] = [lambda: answer(group, None)]
        self._get_store().transact(transactions.creation(spec), took)

    def _remove(self, _process: Process, fields: list[Any], answer: _Answer) -> None:
        group = _group_id(fields[0])
        reason = f"placement group {group.hex()} was removed"

        def took(_was_there: Any, error: Exception | None) -> None:
            if error is None:
                self._is_gone(group, reason)
            answer(None, error)

        self._ask_for_end(group, reason, took)

    def _await(self, process: Process, fields: list[Any], answer: _Answer) -> None:
        """Answer when this node has heard that another one has created, or removed, a group."""
        group, is_removed = _group_id(fields[0]), fields[1]
        is_there = self.table.state(group) != coordinator.REMOVED
        was_there = is_there or bool(self._scheduler.borrowing.groups.gone_of(group))
        if (is_removed and not is_there) or (was_there and not is_removed):
            answer(None, None)
        else:
            self._awaited.setdefault(group, []).append(
                partial(self._await, process, fields, answer)
            )

    def _ask_for_end(
        self, group: bytes, reason: str, done: Callable[[Any, Exception | None], None]
    ) -> None:
        store, spec = self._get_store(), self.table.specs.get(group)
        if spec is not None and spec.name:
            store.transact(transactions.freeing(spec), _ignore, patient=True)
        store.transact(transactions.removal(group, reason), done)

    def _find(self, _process: Process, fields: list[Any], answer: _Answer) -> None:
        store = self._get_store()

        def took_name(group: Any, error: Exception | None) -> None:
            if error is not None or group is None:
                answer(None, error)
                return
            store.get(group_table.spec_key(group), lambda *found: took_spec(group, *found))

        def took_spec(group: bytes, packed: Any, error: Exception | None) -> None:
            found = None
            if packed is not None and self.table.removals.get(group) is None:
                found = [group, _bundles(packed)]
            answer(found, error)

        store.get(group_table.name_key(str(fields[0]), str(fields[1])), took_name)

    def _rows(self, _process: Process, fields: list[Any], answer: _Answer) -> None:
        self._get_store()
        answer(self.rows(None if fields[0] is None else [_group_id(fields[0])]), None)

    def rows(self, wanted: list[bytes] | None = None) -> list[dict[str, Any]]:
        """Return a row for each group of the cluster, or for these: plain types, for people.

        `group`, `name`, `namespace`, `strategy`, `state`, `job`, `detached`, `bundles` (each with
        resources in units, labels and node) and `problem`: why it can't be placed, or "".
        """
        rows = self.table.rows(wanted)
        problems: dict[Hashable, str] = {}
        for row in rows:
            group = bytes.fromhex(row["group"])
            kind = self.table.kinds.get(group)
            if kind not in problems:
                problems[kind] = self._why_impossible(group)
            row["problem"] = problems[kind]
        return rows

    def _get_store(self) -> GroupStore:
        if self.store is None:
            if self._members is not None:
                raise errors.ClusterError(
                    "this node has not found the GCS of its cluster yet, which keeps placement"
                    " groups: start one node with `zray-node start --head`, and try again"
                )
            self.store = OwnStore(self._changed)
        return self.store

    # -- what the table says ---------------------------------------------------------------------

    def _changed(self, is_whole: bool, changes: list[tuple[bytes, bytes | None]]) -> None:
        table, states = self.table, self._scheduler.borrowing.groups
        before = sorted(states.known | table.specs.keys()) if is_whole else []
        if is_whole:
            table.clear()
            table.is_read = True
        # In the order of the changes, which is the order in which waiting groups are served.
        touched = dict.fromkeys([*before, *(table.changed(key, value) for key, value in changes)])
        touched.pop(b"", None)
        self.coordination.changed(touched)
        for group in touched:
            state = table.state(group)
            if state == coordinator.REMOVED:
                reason = f"placement group {group.hex()} was removed"
                self._is_gone(group, table.removals.get(group, reason))
            else:
                states.is_there(group)
                if state != coordinator.PENDING:
                    self._unpark(group)
                elif not states.gone_of(group):
                    self._scheduler.group_pending(group)
            for then in self._awaited.pop(group, ()):
                then()
        self.is_due = True

    def _is_gone(self, group: bytes, reason: str) -> None:
        """Nothing of this node goes on in a group that is removed."""
        borrowing, dispatcher = self._scheduler.borrowing, self._dispatcher
        if borrowing.groups.gone_of(group):
            return
        borrowing.group_gone(group, reason)
        self._ending.discard(group)
        for actor in list(dispatcher.by_group.get(group, ())):
            cause = error_outcome(errors.ActorPlacementGroupRemovedError(reason))
            dispatcher.kill(actor, cause, no_restart=True)
        self._unpark(group)

    def _unpark(self, group: bytes) -> None:
        self._scheduler.group_settled(group, self._dispatcher.by_group.get(group, ()))

    def gone_elsewhere(self, group: bytes, reason: str) -> None:
        """GROUP_GONE: a node that has lent us workers of a group is about to end them."""
        self._is_gone(group, reason)

    def _look_up(self) -> None:
        """Work names a group that nobody has told us of: it is new, or gone for long."""
        for group in self._scheduler.borrowing.groups.unknown - self._looked_up:
            self._looked_up.add(group)
            self._get_store().get(group_table.spec_key(group), partial(self._looked, group))

    def _looked(self, group: bytes, packed: Any, error: Exception | None) -> None:
        self._looked_up.discard(group)
        if error is not None:
            return  # It is asked again: the group is still unknown.
        if packed is None:
            self._is_gone(group, f"there is no placement group {group.hex()} (any more)")
        else:
            self._scheduler.borrowing.groups.is_there(group)

    # -- in each wake ----------------------------------------------------------------------------

    @property
    def due_s(self) -> float:
        """In how many seconds serve() wants to be called."""
        if self.is_due or self._scheduler.borrowing.groups.unknown - self._looked_up:
            return 0.0 if self._is_usable() else _QUIET_S
        if not self.table.specs and not self.reservations.bundles:
            return 60.0
        return max(0.0, self._next - self._loop.now)

    def serve(self) -> None:
        """Do what has become due, by the table or by time."""
        now, states = self._loop.now, self._scheduler.borrowing.groups
        if states.unknown - self._looked_up and self._is_usable():
            self._look_up()
        if not self.is_due and now < self._next:
            return
        if not self.table.specs and not self.reservations.bundles and not self.is_due:
            self._next = now + _QUIET_S
            return
        self._waiting_s = _TICK_S if self.is_due else min(_WAITING_S, 2 * self._waiting_s)
        self.is_due = False
        self._open_ready()
        if self._scheduler.books.runs_work:  # A client's node may not write the table.
            self._check_owners()
            self.coordination.tick(now)
        self.reservations.tick(now)
        self._answer_coordinator(None)
        self.coordination.perform()
        self._release_evicted()
        if now >= self._warn_at:
            self._warn_at = now + _QUIET_S
            self._warn_of_impossible()
        machine = self.coordination.machine
        wait_s = self._waiting_s if self.table.waiting or self.table.removals else _QUIET_S
        if machine is not None and machine.is_busy:
            wait_s = _TICK_S
        self._next = now + (_LEAVING_S if self.reservations.leaving() else wait_s)

    def _is_usable(self) -> bool:
        return self.store is not None or self._members is None

    # -- this node's bundles ---------------------------------------------------------------------

    def asked(self, peer: NodeId, what: str, group: bytes, attempt: int, wanted: Any) -> None:
        """GROUP_ASK: the coordinator wants something of this node."""
        mine, now = self.reservations, self._loop.now
        if what == "PREPARE":
            mine.prepare(group, attempt, wanted, now, asker=peer)
        elif what == "COMMIT":
            mine.commit(group, attempt)
        elif what == "CANCEL":
            mine.cancel(group, attempt)
        elif what == "UNDO":
            mine.undo(group, attempt)
        else:
            mine.remove(group, attempt)
        self._answer_coordinator(peer)
        self._scheduler.pump()  # Others may wait for what was reserved before.
        self.is_due = True

    def _is_void(self, prepared: reservations.Inquire) -> bool:
        """Whether nobody is left who could decide about what is prepared here.

        The table does not name its group, or it does not name this attempt and who has asked for it
        is dead. Should the table tell us of a decision later still, the COMMIT finds nothing here,
        and the bundles are placed anew.
        """
        if self.store is None:
            return True
        group, decided = prepared.group, self.table.decided.get(prepared.group)
        if not self.table.is_read or group not in self.table.specs:
            return self.table.is_read
        seats = () if decided is None else decided.seats.values()
        if any((seat.node, seat.attempt) == (self._node, prepared.attempt) for seat in seats):
            return False
        return self.coordination.is_dead(prepared.asker)

    def _answer_coordinator(self, asker: NodeId | None) -> None:
        """Say what the reservations have to say, to who has asked, else to who has the term."""
        while self.reservations.commands:
            answers, self.reservations.commands = self.reservations.commands, []
            for answer in answers:
                if isinstance(answer, reservations.Evict):
                    self._evict(answer.group, answer.indexes)
                    continue
                if isinstance(answer, reservations.Inquire) and self._is_void(answer):
                    self.reservations.cancel(answer.group, answer.attempt)
                    self._scheduler.pump()
                    continue
                term = self.table.term
                peer = asker or (None if term is None else term.node)
                if peer is not None:  # Else whoever has the term next asks again.
                    self._say(peer, _said(answer))

    def _say(self, peer: NodeId, said: tuple[Any, ...]) -> None:
        if peer == self._node:
            self.coordination.said(peer, *said)
        elif self._members is not None:
            self._members.send(peer, peer_messages.GROUP_SAID, *said)

    def _ask_node(self, asked: coordinator.Ask) -> None:
        """Have a node do what this one has decided as the coordinator."""
        node, what, group, attempt = asked.node, asked.what, asked.group, asked.attempt
        if node == self._node:
            self.asked(node, what, group, attempt, asked.wanted)
        elif self._members is not None:
            wanted = [[index, dict(units)] for index, units in asked.wanted.items()]
            self._members.send(node, peer_messages.GROUP_ASK, what, group, attempt, wanted)

    def _open_ready(self) -> None:
        before = self._accounts.offered
        for group in dict.fromkeys(each.group for each in self.reservations.bundles.values()):
            if self.table.is_ready(group):
                self.reservations.ready(group)
        if self._accounts.offered != before:
            self._scheduler.pump()

    def _evict(self, group: bytes, indexes: tuple[int, ...]) -> None:
        """The group is gone: who borrows workers in it hears so before they die."""
        reason = self.table.removals.get(group, f"placement group {group.hex()} was removed")
        self._is_gone(group, reason)
        grants = self.reservations.resources.drawn_from(group, indexes)
        borrowers = self._scheduler.evict(grants, reason)
        for borrower in sorted(set(borrowers)):
            assert self._members is not None
            self._members.send(borrower, peer_messages.GROUP_GONE, group, reason)

    def _release_evicted(self) -> None:
        for group, indexes in self.reservations.leaving().items():
            if not self.reservations.resources.drawn_from(group, indexes):
                self.reservations.evicted(group)
                self._answer_coordinator(None)
                self._scheduler.pump()
                self.is_due = True

    # -- jobs and people -------------------------------------------------------------------------

    def _check_owners(self) -> None:
        """End the groups of dead processes of this node; the coordinator watches owning actors."""
        for owner in list(self.table.by_owner):
            if len(owner) == OBJECT_ID_BYTES:
                if self.coordination.machine is not None:
                    self._watch_owner(owner.hex())
            elif node_of(owner) == self._node and owner not in self._processes.by_id:
                self._end_groups_of(owner, "its driver has ended")

    def owner_left(self, owner: bytes, why: str) -> None:
        """A driver, or an actor that owns things, is dead."""
        if self.coordination.machine is not None:
            self._end_groups_of(owner, why)
        self.rouse()

    def _end_groups_of(self, owner: bytes, why: str) -> None:
        for group in list(islice(self.table.by_owner.get(owner, ()), _ENDS_MAX)):
            self._end(group, why)

    def _end(self, group: bytes, why: str) -> None:
        """A group ends without anybody's asking: until the table says so, or to be tried again."""
        if group in self._ending:
            return
        self._ending.add(group)

        def took(_was_there: Any, error: Exception | None) -> None:
            if error is not None:
                self._ending.discard(group)

        self._ask_for_end(group, f"placement group {group.hex()} was removed: {why}", took)

    def _why_impossible(self, group: bytes) -> str:
        if self.table.state(group) not in (coordinator.PENDING, coordinator.RESCHEDULING):
            return ""
        spec, load = self.table.specs[group], self._scheduler.borrowing.table
        return why_impossible(spec.requests, spec.strategy, load, self.table.placed(group))

    def waiting(self, job: bytes) -> Iterator[WaitingGroup]:
        """Yield the oldest kinds of groups that a job waits for."""
        for groups in islice(self.table.waiting.get(job, {}).values(), _KINDS_MAX):
            first = next(iter(groups))
            yield WaitingGroup(
                self.table.specs[first], self._why_impossible(first), len(groups) - 1
            )

    def _warn_of_impossible(self) -> None:
        """Tell a driver, once while any of its groups wait, that no nodes could hold one."""
        now, before = self._loop.now, self._impossible
        self._impossible = {}
        for job in self.table.waiting.keys() & self._processes.drivers.keys():
            since = before.get(job, now)
            if since is not None:
                group = next((each for each in self.waiting(job) if each.problem), None)
                if group is None:
                    continue
                if now - since >= _IMPOSSIBLE_S:
                    since = None
                    self._printed.show(
                        job.hex(), [("node", True, _warning(group))], option="errors"
                    )
            self._impossible[job] = since


def _said(
    answer: reservations.Prepared
    | reservations.Committed
    | reservations.Inquire
    | reservations.Removed,
) -> tuple[Any, ...]:
    """Return the fields of a GROUP_SAID."""
    if isinstance(answer, reservations.Prepared):
        return "PREPARED", answer.group, answer.attempt, answer.ok
    if isinstance(answer, reservations.Committed):
        return "COMMITTED", answer.group, answer.attempt, answer.ok
    if isinstance(answer, reservations.Inquire):
        return "INQUIRED", answer.group, answer.attempt, True
    return "RELEASED", answer.group, 0, True


_Answer = Callable[[Any, "Exception | None"], None]


def _bundles(packed: bytes) -> list[list[Any]]:
    return [list(bundle) for bundle in group_table.unpack_spec(packed).bundles]


def _warning(group: WaitingGroup) -> str:
    spec = group.spec
    name = f" {spec.name!r}" if spec.name else ""
    more = f" So do {group.others} more like it." if group.others else ""
    return (
        f"placement group{name} {spec.group.hex()} waits for nodes that are not there:"
        f" {group.problem}.{more} Ask for less, or add nodes"
    )


def _creator(value: Any) -> bytes:
    if type(value) is not bytes or len(value) not in (0, OBJECT_ID_BYTES):
        raise errors.RemoteProtocolError("a placement group with a malformed creator")
    return value


def _group_id(value: Any) -> bytes:
    if type(value) is not bytes or len(value) != GROUP_ID_BYTES:
        raise errors.RemoteProtocolError(f"a placement group's id has {GROUP_ID_BYTES} bytes")
    return value


def _ignore(_result: Any, _error: Exception | None) -> None:
    """It is looked at again with the next tick, by what the table says then."""


_OPS: dict[str, Callable[[PlacementGroups, Process, list[Any], _Answer], None]] = {
    "create": PlacementGroups._create,
    "remove": PlacementGroups._remove,
    "await": PlacementGroups._await,
    "find": PlacementGroups._find,
    "rows": PlacementGroups._rows,
}
