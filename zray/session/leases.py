"""Leases as their holder sees them: workers that it may call directly.

What    A caller that works synchronously asks for a lease, and sends each task straight to the
        worker. Threads of one program share its leases: a task that finds them in use waits in line
        here, which costs half of the way through the node, and one more is asked for. Where tasks
        are quick, those of several threads go to a worker together. look() ends both where tasks
        turn out to be long: then the node has them. A thread that keeps a window of short tasks
        under way has them lie at its workers, each of which gives back what is behind a long one.
Never   reads a clock: the shell says when a turn is over, and when to look at the line.
"""

from __future__ import annotations

from collections.abc import Callable, Sized
from functools import partial
from typing import TYPE_CHECKING, Any

from zray.protocol import messages
from zray.protocol.ids import ProcessId
from zray.protocol.limits import (
    LEASED_BACKLOG_US,
    LEASED_TASK_US,
    PROTOCOL_VERSION,
    TASK_ESTIMATE_US,
)
from zray.protocol.packing import packb
from zray.signals.steps import called, run_all

if TYPE_CHECKING:
    from .batches import TaskBatch, TaskClass
    from .outbox import Outbox
    from .references import References

_ALONE = 4
"""What a single task counts that is submitted while nothing else is under way: its caller works
synchronously. One beside others may be a thread's that does, or one of many at a time."""
_FEW = 8
"""So many tasks at a time may be those of as many threads."""
_SYNC_STREAK = 3 * _ALONE
_REFUSED_STREAK = -16 * _ALONE
_LINE_MAX = 32
_ENDED_MIN = 8
"""Tasks that end between two looks at a line that is worth waiting in. At fewer than these in
LINE_S a task takes longer than its way through the node."""
_TOGETHER_MAX = 32
"""So many quick tasks go to a leased worker at a time."""
_BEHIND_MAX = 32
"""Tasks of a window behind the one that a worker runs."""
_QUICK_US = TASK_ESTIMATE_US
"""Tasks up to this, and those that nobody has timed, gain more by leaving together."""
_ENOUGH_MIN, _ENOUGH_MAX = 2, 256
"""Tasks after a refusal until another lease is asked for: twice as many each time."""
_ENOUGH_ALL = 8
"""Who was refused another lease until it waits for longer has all that there are."""
_APART_MIN = 64
_APART_MAX = 4096

Shape = tuple[tuple[str, int | str], ...]


class Lease:
    """An idle worker that this process may call directly."""

    __slots__ = (
        *("batch", "behind", "expired", "introduced", "is_held_up", "recalled", "shape", "used"),
        "worker",
    )

    def __init__(self, worker: ProcessId, shape: Shape) -> None:
        self.worker = worker
        self.shape = shape
        self.batch: int | None = None
        self.behind: list[int] = []
        """Single tasks that lie at the worker behind that batch, in order."""
        self.is_held_up = False
        """Its worker has given back what lay behind that batch."""
        self.recalled = False
        """Others wait for the worker: it is ours to the end of a turn."""
        self.expired = False
        """It goes back when its task has ended: the turn is over, or the node has our work."""
        self.used = True
        self.introduced: set[int] = set()
        """Numbers of the classes that its worker knows from us."""


class Leases:
    """The leases of one process. Methods need the session's lock.

    Args:
        outbox: of the session.
        references: of the process.
        batches: all that are outstanding, by their first number.
        enqueue: sends items of a batch to the node: Tasks.enqueue().
        failed: ends an item with an error.
    """

    def __init__(
        self,
        outbox: Outbox,
        references: References,
        batches: dict[int, TaskBatch],
        *,
        enqueue: Callable[..., None],
        failed: Callable[[TaskBatch, int, bytes], None],
    ) -> None:
        self._outbox = outbox
        self._references = references
        self._batches = batches
        self._enqueue = enqueue
        self._failed = failed
        self.held: dict[ProcessId, Lease] = {}
        self.asked: dict[Shape, None] = {}
        """What the node has been asked for and has not answered."""
        self.line: dict[int, TaskBatch] = {}
        """Single tasks, and parts of a round, that wait for a leased worker, in order."""
        self.turn_runs = False
        """A lease is recalled: end_turn() is wanted in LEASE_TURN_S."""
        self.line_runs = False
        """Somebody has waited in line: look() is wanted in LINE_S."""
        self.threads: Sized = ()
        """Those that wait for an outcome, which they will do for what they submit next."""
        self.is_quick = False
        """Threads share the leases, and their tasks end so fast that several go to a worker."""
        self.is_free = False
        """A worker has become free: open tasks may have waited for it."""
        self.backlog_us = LEASED_BACKLOG_US
        """Of a window, at each worker. One that has more is for the node."""
        self.cpus = 1.0
        """Set by the shell: those of the node."""
        self.has_window = False
        """The last task went behind another: the next one is worth a message of its own too."""
        self._are_shared = False
        """Whether threads have shared the leases since the last look."""
        self.streak = 0
        """Of single tasks in a row: what they count."""
        self._ended = 0
        """Tasks on leased workers since the last look at the line."""
        self._was_slow = False
        """Whether too few had ended at the last look."""
        self._is_patient = False
        """A round or a window is in line: that gets on if anything ends between two looks."""
        self._apart = 0
        """So many single tasks do not wait in line: those before them were long."""
        self._apart_next = _APART_MIN
        self._enough = 0
        """So many tasks wait for a worker in use before another lease is asked for."""
        self._enough_next = _ENOUGH_MIN
        self.took_refs: Callable[[TaskBatch], None] = lambda _batch: None
        """Set by the shell: called with tasks that take refs."""
        self._recalled_early: set[ProcessId] = set()
        """Workers of leases that were recalled before we heard that we have them."""

    def takes(self, batch: TaskBatch, *, alone: bool) -> bool:
        """Run a task on a lease, or have it wait for one; False: it is for the node.

        Args:
            batch: the task, which was submitted by itself, or those of parts().
            alone: whether nothing else of this process is under way.
        """
        task_class = batch.task_class
        shape = task_class.shape
        if batch.count > 1:
            if not self._may_go_together(task_class, batch.count):
                return False
            self._are_shared = True
        for lease in self.held.values():
            if lease.batch is None and lease.shape == shape and not lease.expired:
                if alone:
                    self.has_window = False
                self.run_on(lease, batch)
                return True
        if batch.count > 1:
            return False  # A worker gets them together, or the node does.
        if self.has(shape):
            if self._is_window(task_class) and not self._apart:
                return self._in_window(batch)
            return self._line_up(batch)
        if not alone and task_class.each_us > _QUICK_US and not self._window_fits(task_class):
            self._apart = max(0, self._apart - 1)
            return False  # A lease would only be in the way of those that the node has.
        self.streak += _ALONE if alone else 1
        if self.streak < _SYNC_STREAK:
            return False
        # LEASED fills or clears it. The batch waits for the answer: in the queue it would want the
        # very worker that is lent to it, and the lease would be recalled at once.
        self._ask(task_class, partial(self.line.__setitem__, batch.first, batch))
        return True

    def _is_window(self, task_class: TaskClass) -> bool:
        """Whether a task that finds the leases in use is one of those of a single thread."""
        is_quick = task_class.each_us <= _QUICK_US
        return task_class.goes_together and not (is_quick or self.threads or self.is_quick)

    def _window_fits(self, task_class: TaskClass) -> bool:
        """Whether all that is under way could lie at leased workers, if it is like these tasks."""
        each_us = task_class.each_us
        if self._apart or each_us > min(LEASED_TASK_US, self.backlog_us):
            return False
        return len(self._batches) * each_us <= self.cpus * self.backlog_us

    def _in_window(self, batch: TaskBatch) -> bool:
        """Send a task to the leased worker that has the fewest; False: it is for the node."""
        task_class = batch.task_class
        lease = None if self._next(task_class.shape) else self._with_room(task_class)
        if lease is not None:
            self.run_on(lease, batch)
            self.has_window = True
            self._apart_next = max(_APART_MIN, self._apart_next - 1)
            self._ask_another(task_class)
            return True
        shape = task_class.shape
        has_all = self._enough_next > _ENOUGH_ALL and 0 < self.count(shape) == len(self.held)
        if has_all or task_class.each_us > LEASED_TASK_US:
            self._keep_apart()
            self._send_line(shape)
            self._give_all_back()
            return False
        self._is_patient = True
        return self._line_up(batch)

    def _with_room(self, task_class: TaskClass) -> Lease | None:
        """Return the lease in use with the fewest tasks, if one of this class may follow them."""
        best, each_us = None, task_class.each_us
        for lease in self.held.values() if each_us <= LEASED_TASK_US else ():
            if lease.batch is None or lease.expired or lease.is_held_up:
                continue
            ahead = 1 + len(lease.behind)
            room_us = min(self.backlog_us, LEASED_TASK_US) if lease.recalled else self.backlog_us
            if (
                lease.shape == task_class.shape
                and ahead <= _BEHIND_MAX
                and ahead * each_us <= room_us
                # To cancel a task by force ends its worker, and the one that runs there.
                and self._batches[lease.batch].task_class.goes_together
                and (best is None or ahead <= len(best.behind))
            ):
                best = lease
        return best

    def _line_follows(self) -> None:
        """Send the tasks of a window that have waited for a lease, which is in use by now."""
        for batch in list(self.line.values()):
            is_single = batch.count == 1 and self._is_window(batch.task_class)
            lease = self._with_room(batch.task_class) if is_single else None
            if lease is None:
                return
            self.run_on(lease, batch)

    def _line_up(self, batch: TaskBatch) -> bool:
        """Have a task wait for a worker that others of this process use; False: it is not worth it.

        Where a worker idles it is for us too: threads do as much at a time as there are workers.
        """
        if self._apart:
            self._apart -= 1
            return False
        if len(self.line) >= _LINE_MAX:
            self._keep_apart()  # More come than these workers do.
            return False
        self.line[batch.first] = batch
        self._share(batch.task_class)
        return True

    def _share(self, task_class: TaskClass) -> None:
        """Somebody waits for a worker that others use: look whether it gets on, ask for another."""
        self.line_runs, self.has_window = True, False
        if self.threads or task_class.each_us <= _QUICK_US:
            self._are_shared = True
        self._ask_another(task_class)

    def _ask_another(self, task_class: TaskClass) -> None:
        if self._enough:
            self._enough -= 1
        elif not (self.turn_runs or task_class.shape in self.asked):
            self._ask(task_class)

    def has(self, shape: Shape) -> bool:
        """Whether there is a lease of this shape, or will be if the node can help it."""
        return shape in self.asked or any(lease.shape == shape for lease in self.held.values())

    def count(self, shape: Shape) -> int:
        """Count the leases of this shape that are ours for more than a turn."""
        return sum(
            lease.shape == shape and not (lease.recalled or lease.expired)
            for lease in self.held.values()
        )

    def most(self, shape: Shape, count: int) -> int:
        """Return how many workers so many tasks may hope for: no more where one was refused."""
        return (self._enough and self.count(shape)) or count

    def takes_part(self, batch: TaskBatch) -> None:
        """Run a part of a round on a lease, or have it wait for one."""
        task_class = batch.task_class
        lease = self.free(task_class.shape)
        if lease is not None:
            self._enough = max(0, self._enough - batch.count)
            self.run_on(lease, batch)
            return
        self.line[batch.first] = batch
        self.line_runs = self._is_patient = True
        self._was_slow = False
        if not self.has(task_class.shape) or not (self._enough or task_class.shape in self.asked):
            self._ask(task_class)

    def for_the_node(self, batch: TaskBatch) -> None:
        """A batch goes to the node.

        Where it is worth several workers, those that we have leased are for it too. The node would
        not ask for them: it has none left in its queue once another worker has got all of it.
        """
        count = batch.count
        if count > _FEW:
            self.streak = 0
        if count > len(self.threads) + 1 and count * batch.task_class.each_us > 2 * _QUICK_US:
            self._give_all_back()

    def _give_all_back(self) -> None:
        for lease in list(self.held.values()):
            if lease.batch is None:
                self._give_back(lease)
            else:
                lease.expired = True
        self.streak, self.has_window = min(self.streak, 0), False

    def parts(self, task_class: TaskClass, calls: list[bytes]) -> list[list[bytes]]:
        """Divide tasks that were submitted together among leased workers, if that is for them."""
        may_go_together = self._may_go_together(task_class, len(calls))
        idle = self._idle(task_class.shape) if may_go_together else 0
        if idle:
            size = -(-len(calls) // idle)
            return [calls[at : at + size] for at in range(0, len(calls), size)]
        if self._takes_apart(task_class.shape, len(calls)):
            return [[call] for call in calls]
        return [calls]

    def _takes_apart(self, shape: Shape, count: int) -> bool:
        """Whether tasks that were submitted together are those of threads that share leases."""
        if not 1 < count <= _FEW:
            return False
        if self._apart:  # Threads that go on in turn may never submit a single one again.
            self._apart = max(0, self._apart - count)
            return False
        if self.has(shape):
            is_busy = self.line_runs or any(lease.behind for lease in self.held.values())
            return is_busy or count <= max(len(self.threads) + 1, self._idle(shape))
        if count <= len(self.threads) + 1:
            self.streak += count
        return self.streak >= _SYNC_STREAK

    def _idle(self, shape: Shape) -> int:
        """Count the leases of this shape whose workers are free."""
        return sum(
            lease.batch is None and lease.shape == shape and not lease.expired
            for lease in self.held.values()
        )

    def free(self, shape: Shape) -> Lease | None:
        """Return a lease of this shape whose worker is free, and for which nobody is in line."""
        for lease in () if self.line else self.held.values():
            if lease.batch is None and lease.shape == shape and not lease.expired:
                return lease
        return None

    def _may_go_together(self, task_class: TaskClass, count: int) -> bool:
        """Whether several tasks of threads may lie at a worker: it may run each of them twice."""
        return self.is_quick and count <= _TOGETHER_MAX and task_class.goes_together

    def gathers(self, task_class: TaskClass) -> bool:
        """Whether open tasks wait for a leased worker: the first that is free gets all of them."""
        shape = task_class.shape
        if (
            not self._may_go_together(task_class, len(task_class.open_calls))
            or task_class.open_inputs
            or self._idle(shape)
            or not any(lease.shape == shape for lease in self.held.values())
        ):
            return False
        self._share(task_class)
        return True

    def _ask(self, task_class: TaskClass, *then: Callable[[], object]) -> None:
        asked: list[Callable[[], object]] = [partial(self.asked.setdefault, task_class.shape)]
        asked += then
        self._outbox.call(messages.LEASE, task_class.number, then=asked)

    def _next(self, shape: Shape) -> TaskBatch | None:
        """Return who is first in line for a lease of this shape."""
        for batch in self.line.values():
            if batch.task_class.shape == shape:
                return batch
        return None

    def run_on(self, lease: Lease, batch: TaskBatch) -> None:
        """Have the worker of a lease run a batch, behind those that it has."""
        if lease.batch is None:
            lease.batch = batch.first
        else:
            lease.behind.append(batch.first)
        lease.used = True
        batch.target = lease.worker
        task_class, references = batch.task_class, self._references
        if not batch.keep and task_class.number in lease.introduced:
            # As mostly: all below, for half of it.
            fields = (references.process, task_class.number, None, batch.first, batch.count)
            rest = (0, batch.count, batch.mode, (), ())
            header = packb((PROTOCOL_VERSION, messages.RUN, 1, *fields, *rest))
            row = (lease.worker, header, (batch.payload,))
            said = (self._outbox.messages.append, partial(setattr, batch, "sent"))
            if self.line:
                forget = partial(self.line.pop, batch.first)
                run_all(map(called, (*said, forget), (row, True, None)))
            else:
                run_all(map(called, said, (row, True)))
            return
        if batch.keep:
            self.took_refs(batch)
        steps: list[Callable[[], object]] = [
            partial(setattr, batch, "sent", True),
            partial(self.line.pop, batch.first, None),
        ]
        spec = None
        if task_class.number not in lease.introduced:
            spec = task_class.spec
            steps.append(partial(lease.introduced.add, task_class.number))
        # Of objects that call after call takes there are no lists: the worker keeps its holds.
        refs: list[Any] = [ref for kept in batch.keep if isinstance(kept, list) for ref in kept]
        held, told = references.transfer(lease.worker, [ref.key for ref in refs])
        steps += told
        self._outbox.message(
            lease.worker,
            messages.RUN,
            references.process,
            task_class.number,
            spec,
            batch.first,
            batch.count,
            0,
            batch.count,
            batch.mode,
            [],
            held,
            payloads=(batch.payload,),
            then=steps,
        )

    def done(self, batch: TaskBatch) -> None:
        """A task that went to a leased worker has ended."""
        lease = self.held.get(batch.target or b"")
        if lease is not None:
            self._ended += batch.count
            self._left(lease, batch.first)

    def given_back(self, worker: ProcessId, first: int | None) -> None:
        """A worker is in a long task, and will not run what lay behind it: this batch, perhaps."""
        lease = self.held.get(worker)
        if lease is not None:
            lease.is_held_up = True
            if first is not None:
                self._left(lease, first)

    def _left(self, lease: Lease, first: int) -> None:
        """A batch is not at its worker any more."""
        if lease.batch == first:
            lease.is_held_up = False
            lease.batch = lease.behind.pop(0) if lease.behind else None
            if lease.batch is None:
                self._go_on(lease)
            if self.line:
                self._line_follows()
        elif first in lease.behind:
            lease.behind.remove(first)

    def _go_on(self, lease: Lease) -> None:
        """A lease is free: it goes back, or takes who is first in line."""
        if lease.expired:
            self._give_back(lease)
            return
        if self.line:
            batch = self._next(lease.shape)
            if batch is not None:
                self.run_on(lease, batch)
                return
        self.is_free = self.is_quick

    # -- the node's word -----------------------------------------------------------------------

    def granted(self, shape: Shape, worker: ProcessId | None, *, recalled: bool) -> None:
        """LEASED: the node's answer."""
        self.asked.pop(shape, None)
        if worker is None:
            if self.has(shape):
                self._enough = self._enough_next  # A worker may be about to end what it has.
                self._enough_next = min(2 * self._enough_next, _ENOUGH_MAX)
            else:
                self.streak = _REFUSED_STREAK  # Do not ask again with every call.
                self._send_line(shape)
            return
        lease = self.held.get(worker)
        if lease is None:
            lease = self.held[worker] = Lease(worker, shape)
            self._enough, self._enough_next = 0, _ENOUGH_MIN
        if recalled or worker in self._recalled_early:
            lease.recalled = self.turn_runs = True
            self._recalled_early.discard(worker)
        if lease.batch is None:
            batch = self._next(shape)
            if batch is not None:
                self.run_on(lease, batch)
            elif lease.recalled:
                self._give_back(lease)
        batch = None if lease.recalled or shape in self.asked else self._next(shape)
        if batch is not None and self._is_patient:
            self._ask(batch.task_class)
        self._line_follows()

    def recalled(self, worker: ProcessId, *, busy: bool) -> None:
        """RECALL: give the lease back, at once or after a turn.

        Args:
            worker: whose lease others wait for.
            busy: whether the lease was used a moment ago, and will be again in a moment.
        """
        lease = self.held.get(worker)
        if lease is None:
            # RECALL comes on the lifeline and may overtake LEASED; the node recalls a lease once,
            # so whoever waits for the worker would wait until we are idle. Where it has crossed our
            # UNLEASE instead, all that the mark costs is one lease of that worker, given back
            # unused.
            self._recalled_early.add(worker)
        elif lease.batch is None and (self._batches or not busy):
            # What else is under way here waits for that very worker, perhaps.
            self._give_back(lease)
        else:
            lease.recalled = self.turn_runs = True

    def worker_died(self, worker: ProcessId) -> None:
        """There is no such lease any more; who waits for it goes to the node."""
        lease = self.held.pop(worker, None)
        if lease is not None and not self.has(lease.shape):
            self._send_line(lease.shape)

    # -- in time -------------------------------------------------------------------------------

    def end_turn(self) -> None:
        """Give back the leases that others wait for, those in use when their task has ended."""
        self.turn_runs = False
        for lease in list(self.held.values()):
            if lease.recalled:
                lease.expired = True
                if lease.batch is None:
                    self._give_back(lease)

    def look(self) -> None:
        """See after every LINE_S whether those in line get on; if not, the node has them."""
        ended, self._ended = self._ended, 0
        is_slow = ended < (1 if self._is_patient else _ENDED_MIN)
        self._is_patient = self._is_patient and bool(self.line)
        self.is_quick = self._are_shared and not is_slow
        self._are_shared = False
        if self.held:  # Else the node answers when it can tell, and refuses where tasks are long.
            if is_slow and self._was_slow:  # Once may be another program's turn on the CPU.
                self._keep_apart()
                for lease in list(self.held.values()):
                    self._send_line(lease.shape)
            elif not is_slow:
                self._apart_next = _APART_MIN
            self._was_slow = is_slow
        self.line_runs = bool(self.line) or self.is_quick

    def _keep_apart(self) -> None:
        """The next single tasks go to the node while the leases are in use."""
        self._apart = self._apart_next
        self._apart_next = min(2 * self._apart_next, _APART_MAX)

    def _send_line(self, shape: Shape) -> None:
        for batch in list(self.line.values()):
            if batch.task_class.shape == shape:
                self._send_on(batch)

    def _send_on(self, batch: TaskBatch) -> None:
        """A batch leaves the line for the node."""
        self._enqueue(batch, 0, batch.count, then=(partial(self.line.pop, batch.first),))

    def sweep(self) -> bool:
        """Give back leases not used since the last sweep; returns whether any is left."""
        for lease in list(self.held.values()):
            if lease.batch is not None:
                continue
            if lease.used:
                lease.used = False
            else:
                self._give_back(lease)
        return bool(self.held)

    def _give_back(self, lease: Lease) -> None:
        # After a turn the next task asks again at once: in the queue it would be in others' way.
        self.streak = _SYNC_STREAK - 1 if lease.expired and lease.recalled else 0
        self.has_window, self._enough, self._enough_next = False, 0, _ENOUGH_MIN
        gone = (partial(self.held.pop, lease.worker),)
        self._outbox.call(messages.UNLEASE, lease.worker, then=gone)
        batch = self._next(lease.shape)
        if batch is not None and not self.has(lease.shape):
            self._ask(batch.task_class)

    # -- the rest ------------------------------------------------------------------------------

    def cancel(self, number: int, found: bytes) -> bool:
        """End a task that waits in line; False: it does not, or the node has it from now on."""
        for first, batch in self.line.items():
            if first <= number < first + batch.count:
                break
        else:
            return False
        if batch.count > 1:
            self._send_on(batch)
            return False
        del self.line[first]
        self._failed(batch, 0, found)
        return True

    def mend(self) -> None:
        """Complete what an exception has left half done."""
        batches = self._batches
        for lease in list(self.held.values()):
            there = [each for each in batches.values() if each.target == lease.worker and each.sent]
            lease.behind = [batch.first for batch in there[1:]]
            lease.batch = there[0].first if there else None
            if not there:
                lease.is_held_up = False
                self._go_on(lease)
        for batch in list(self.line.values()):
            if not self.has(batch.task_class.shape):
                self._send_line(batch.task_class.shape)

    def check(self) -> None:
        """Raise AssertionError where an invariant is broken."""
        batches = self._batches
        for worker, lease in self.held.items():
            assert lease.worker == worker
            if lease.batch is None:
                assert not lease.behind, "tasks lie behind none"
                assert not lease.expired, "a lease whose turn is over lies idle"
                assert self._next(lease.shape) is None, "who is in line does not get a free worker"
            else:
                there = [batches[first] for first in (lease.batch, *lease.behind)]
                assert all(each.target == worker for each in there), "it has another's batch"
        for first, batch in self.line.items():
            assert batches.get(first) is batch, "who is in line has gone"
            assert self.has(batch.task_class.shape), "a line for nothing"
