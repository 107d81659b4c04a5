"""Simulates spillback among three schedulers over a network with arbitrary delays.

SimulatedNode runs a real scheduler's commands as brokers/handlers/spillback.py does.
Messages are in FIFO order per pair of nodes.
"""

from collections import deque
from typing import Any

from zray.brokers.processes.outbox import Notify, Send
from zray.brokers.resources.node_resources import ResourceSet
from zray.brokers.scheduling import types as scheduling
from zray.brokers.scheduling.scheduler import Scheduler
from zray.protocol import messages, peer_messages
from zray.protocol.ids import node_of
from zray.protocol.rows import Report

ONE = 10_000
KINDS: list[tuple[dict[str, int], int, int]] = [
    ({"CPU": ONE}, 3, 0),
    ({"CPU": ONE, "disk": ONE}, -1, 0),
    ({"CPU": ONE}, 3, 2),
    ({"CPU": ONE // 2}, 0, 0),
]
"""Resources, max_retries, max_calls."""
Task = tuple[bytes, int, int]


class Worker:
    """A fake worker that runs ranges in order, one item at a time."""

    def __init__(self) -> None:
        self.ranges: list[list[Any]] = []
        self.ready = False
        self.blocked = False


class SimulatedNode:
    """A node with one client that never dies."""

    def __init__(self, world: SpillbackWorld, number: int, total: dict[str, int]) -> None:
        self.world = world
        self.id = b"N%03d" % number + bytes(4)
        self.client = b"N%03dclnt" % number
        self.resources = ResourceSet(total)
        self.scheduler = Scheduler(self.resources, pool_size=2, node=self.id)
        self.members: set[bytes] = set()
        self.workers: dict[bytes, Worker] = {}
        self.doomed: list[bytes] = []
        self.reclaims: list[tuple[bytes, int | None]] = []
        self.open: set[Task] = set()
        self.actors: dict[bytes, bytes] = {}
        """This node's actors that have a worker."""
        self.next_worker = 0
        for kind, (resources, retries, max_calls) in enumerate(KINDS):
            spec = [b"f", f"f{kind}", resources, 1, retries, None, 0, {}, max_calls]
            self.scheduler.declare(self.client, kind, spec)
        self.scheduler.start_pool()

    def send(self, node: bytes, *message: Any) -> bool:
        """Send a message if the receiver is a member."""
        if node in self.members:
            self.world.in_flight[self.id, node].append(message)
        return node in self.members

    def perform(self) -> None:
        """Run the scheduler's commands."""
        while self.scheduler.commands:
            for command in self.scheduler.commands.take():
                self._perform(command)

    def _perform(self, command: scheduling.Command | Notify | Send) -> None:
        match command:
            case scheduling.Fork():
                for _ in range(command.count):
                    self.next_worker += 1
                    process = self.id[:4] + b"%04d" % self.next_worker
                    self.workers[process] = Worker()
                    self.scheduler.worker_forked(process, command.env)
            case scheduling.Run():
                work = command.work
                row = [work.task_class.client, work.first, command.low, command.high]
                self._to_worker(command.worker, "run", row)
            case Notify(worker, messages.StealRequest(count)):
                self._to_worker(worker, "reclaim", count)
            case Notify(worker, messages.Exit()) | scheduling.Kill(worker):
                self._to_worker(worker, "end")
            case scheduling.Cancelled(work, items):
                for item in items:
                    self.open.remove((work.task_class.client, work.first, item))
            case scheduling.Fail():
                for item in command.items:
                    self.open.remove((command.client, command.first, item))
            case scheduling.WorkerAssigned():
                if command.worker in self.scheduler.workers:
                    self.actors[command.actor] = command.worker
                else:
                    self.actors.pop(command.actor, None)
            case _:
                self._perform_spillback(command)

    def _perform_spillback(self, command: scheduling.Command | Notify | Send) -> None:
        match command:
            case scheduling.RequestRemoteWorker():
                details = (
                    command.placement,
                    command.resources,
                    command.for_actor,
                    command.may_wait,
                )
                if not self.send(command.node, "borrow", command.request, *details):
                    self.scheduler.spillback.on_grant(
                        command.node, command.request, None, (), self.world.now
                    )
            case scheduling.ReturnWorker():
                self.send(command.grantor, "give back", command.worker, command.spent)
            case scheduling.GrantWorker():
                self.send(command.node, "lent", command.request, command.worker)
            case Send(node, peer_messages.RevokeWorker(worker, if_idle)):
                self.send(node, "wanted back", worker, if_idle)
            case scheduling.Offer():
                now = self.world.now
                self.send(command.node, "offer", self.scheduler.spillback.load_report(now))
            case scheduling.GrantedWorkerDied():
                self.send(command.node, "died", command.worker, command.reason)
            case scheduling.ProbeWorker():
                pass  # The model pauses no worker.
            case Send(client, messages.AskReceived(worker, batches)):
                # The model's callers never reconcile, so they need none of the finished ranges.
                self.scheduler.received(client, messages.Received(worker, batches))
            case _:
                raise AssertionError(f"unexpected command {command}")

    def _to_worker(self, worker: bytes, what: str, *details: Any) -> None:
        if node_of(worker) != self.id:
            self.send(node_of(worker), what, worker, *details)
            return
        if what == "run":
            assert self.workers[worker].ready
            self.workers[worker].ranges.append(*details)
        elif what == "reclaim":
            self.reclaims.append((worker, *details))
        else:
            self.doomed.append(worker)

    # -- peer messages ---------------------------------------------------------------------------

    def receive(self, peer: bytes, message: tuple[Any, ...]) -> None:
        """Handle a message as brokers/handlers/spillback.py does."""
        what, *fields = message
        scheduler, now = self.scheduler, self.world.now
        match what:
            case "load":
                scheduler.spillback.on_load_report(fields[0])
            case "offer":
                scheduler.spillback.on_offer(fields[0], now)
            case "borrow":
                number, placement, resources, for_actor, patient = fields
                scheduler.remote_grants.on_request(
                    peer,
                    number,
                    placement,
                    resources,
                    (),
                    for_actor=for_actor,
                    may_wait=patient,
                    now=now,
                )
            case "lent":
                scheduler.spillback.on_grant(peer, fields[0], fields[1], (), now)
            case "give back":
                scheduler.remote_grants.worker_returned(peer, fields[0], spent=fields[1])
            case "wanted back":
                scheduler.spillback.on_revoke(fields[0], if_idle=fields[1])
            case "died":
                if scheduler.workers.get(fields[0]) is not None:
                    self.worker_died(*fields)
            case "run" | "reclaim":
                if (
                    scheduler.remote_grants.is_granted_to(peer, fields[0])
                    and fields[0] in self.workers
                ):
                    self._to_worker(fields[0], what, *fields[1:])
            case "end":
                scheduler.remote_grants.on_end_worker(peer, fields[0])
            case "from":
                if fields[0] in scheduler.spillback.remote_workers:
                    self.on_worker_report(*fields)
            case _:
                raise AssertionError(f"unexpected message {message}")
        self.perform()

    def lose(self, peer: bytes) -> None:
        """Handle the loss of a peer link."""
        self.members.discard(peer)
        for worker in self.scheduler.spillback.node_lost(peer):
            self.worker_died(worker, "its node is gone")
        self.scheduler.remote_grants.node_lost(peer)
        self.perform()

    def report(self, worker: bytes, what: str, *details: Any) -> None:
        """Route a local worker's report to its scheduler."""
        loan = self.scheduler.remote_grants.leases.get(worker)
        if loan is not None:
            self.send(loan.requester, "from", worker, what, *details)
        if loan is None or what in ("blocked", "unblocked"):
            self.on_worker_report(worker, what, *details)
        self.perform()

    def on_worker_report(self, worker: bytes, what: str, *details: Any) -> None:
        """Handle a report from a worker that works for this node."""
        if what == "finished":
            (row,) = details
            client, first, low, high, _busy_us = row
            state = self.scheduler.workers.get(worker)
            for work in state.outstanding if state is not None else ():
                if (work.task_class.client, work.first, work.low) == (client, first, low):
                    # Items that a forced cancel has since removed from the range run again on
                    # another worker.
                    done = range(low, min(high, work.high))
                    self.open.difference_update((client, first, item) for item in done)
                    break
            self.scheduler.finished(worker, [Report(*row)], self.world.now)
        elif what == "gives back":
            self.scheduler.reclaimed(worker, *details)
        elif what == "blocked":
            self.scheduler.blocked(worker)
        else:
            self.scheduler.unblocked(worker)

    def worker_died(self, worker: bytes, reason: str) -> None:
        """Handle the death of a local or leased worker."""
        self.workers.pop(worker, None)
        self.scheduler.worker_died(worker, reason)
        self.actors = {actor: home for actor, home in self.actors.items() if home != worker}
        self.perform()

    def run_periodic_checks(self) -> None:
        """Run the periodic checks."""
        now, scheduler = self.world.now, self.scheduler
        scheduler.tick(now)
        scheduler.sweep(now, 5.0)
        scheduler.remote_grants.tick(now)
        scheduler.spillback.request_workers(now)
        scheduler.idle_offers.tick(now)
        scheduler.spillback.tick(now)
        for member in sorted(self.members):
            self.send(member, "load", scheduler.spillback.load_report(now))
        self.perform()


class SpillbackWorld:
    """The live nodes and the messages in flight between them."""

    def __init__(self) -> None:
        self.now = 1.0
        self.in_flight: dict[tuple[bytes, bytes], deque[tuple[Any, ...]]] = {}
        totals = [{"CPU": 2 * ONE}, {"CPU": 2 * ONE, "disk": ONE}, {"CPU": ONE, "disk": ONE}]
        nodes = [SimulatedNode(self, number, total) for number, total in enumerate(totals, 1)]
        self.nodes = {node.id: node for node in nodes}
        self.ended: list[tuple[bytes, bytes]] = []
        """Broken links that are not yet noticed, as (node, peer)."""
        for node in nodes:
            for other in nodes:
                if other is not node:
                    self.join(node, other)
        for node in nodes:
            node.perform()

    def join(self, node: SimulatedNode, other: SimulatedNode) -> None:
        """Allow ``node`` to send to ``other``."""
        node.members.add(other.id)
        self.in_flight[node.id, other.id] = deque()
        node.send(other.id, "load", node.scheduler.spillback.load_report(self.now))

    def deliver(self, way: tuple[bytes, bytes]) -> None:
        """Deliver a link's next message."""
        message = self.in_flight[way].popleft()
        self.nodes[way[1]].receive(way[0], message)

    def break_link(self, one: bytes, other: bytes, arrive: int) -> None:
        """Break a link both ways: deliver some messages in flight, then notify both nodes."""
        for way in ((one, other), (other, one)):
            for _ in range(min(arrive, len(self.in_flight[way]))):
                if way[1] in self.nodes:
                    self.deliver(way)
            self.in_flight[way].clear()
        for node, peer in ((one, other), (other, one)):
            self.nodes[node].lose(peer)
        for way in ((one, other), (other, one)):
            self.in_flight[way].clear()

    def kill_node(self, victim: bytes, arrive: int) -> None:
        """Kill a node: deliver some of its messages, then notify the others."""
        for other in [each for each in self.nodes if each != victim]:
            if other in self.nodes[victim].members:
                way = (victim, other)
                for _ in range(min(arrive, len(self.in_flight[way]))):
                    self.deliver(way)
                self.nodes[other].lose(victim)
            self.in_flight.pop((victim, other), None)
            self.in_flight.pop((other, victim), None)
        del self.nodes[victim]

    def settle(self) -> bool:
        """Run until quiescence and return whether all tasks have finished."""
        for _round in range(400):
            self.now += 0.02
            for node in list(self.nodes.values()):
                self._work(node)
            while any(self.in_flight.values()):
                for way in list(self.in_flight):
                    while self.in_flight[way]:
                        self.deliver(way)
            for node in self.nodes.values():
                node.run_periodic_checks()
            if self.is_quiescent:
                return True
        return False

    @property
    def is_quiescent(self) -> bool:
        """Whether no work remains."""
        return not any(
            node.open
            or node.doomed
            or node.scheduler.spillback.remote_workers
            or node.scheduler.remote_grants.leases
            or node.scheduler.worker_requests
            for node in self.nodes.values()
        )

    def _work(self, node: SimulatedNode) -> None:
        for process in list(node.doomed):
            node.doomed.remove(process)
            if process in node.workers:
                node.worker_died(process, "killed")
        while node.reclaims:
            self.return_stolen_tasks(node, hurry=False)
        for process, worker in list(node.workers.items()):
            if not worker.ready:
                worker.ready = True
                node.scheduler.worker_ready(process)
                node.perform()
            elif worker.ranges:
                if worker.blocked:
                    worker.blocked = False
                    node.report(process, "unblocked")
                self.finish(node, process, 1000, 5000)

    def finish(self, node: SimulatedNode, process: bytes, count: int, busy_us: int) -> None:
        """Make a worker finish part of its first range."""
        ranges = node.workers[process].ranges
        client, first, low, high = ranges[0]
        done = min(high, low + count)
        ranges[0][2] = done
        if done == high:
            del ranges[0]
        node.report(process, "finished", [client, first, low, done, busy_us])

    def return_stolen_tasks(self, node: SimulatedNode, *, hurry: bool) -> None:
        """Make a worker answer the oldest work stealing request."""
        process, count = node.reclaims.pop(0)
        worker = node.workers.get(process)
        if worker is None:
            return
        rows: list[list[Any]] = []
        left = 1 << 30 if count is None else count
        for position, work in reversed(list(enumerate(worker.ranges))):
            low = max(work[2] + (1 if position == 0 else 0), work[3] - left)
            if low < work[3] and not hurry:
                rows.insert(0, [work[0], work[1], low, work[3]])
                left -= work[3] - low
                work[3] = low
        worker.ranges = [work for work in worker.ranges if work[2] < work[3]]
        node.report(process, "gives back", rows)
