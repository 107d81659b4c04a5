"""Lets an idle node offer its workers to an overloaded node.

An overloaded node requests workers by itself (spillback.py). But its load table may be stale, or it
may be backing off after a refusal, so it can miss a node that has just become idle. The idle node
therefore sends an offer, and the receiver replies with an ordinary worker request.

A node offers to one node at a time, chosen at random and weighted by queued work. If many nodes are
idle, only about as many make an offer as there are queued tasks. All randomness derives from a
counter, so runs are reproducible.
"""

from zray.protocol import knobs
from zray.protocol.units import CPU, RESOURCE_UNITS

from ..resources.load_table import LoadTable
from ..resources.node_selection import SAMPLE_MAX, hash_fraction
from .state import SchedulerState
from .types import Offer

_LONG_QUEUE_US = 2_000.0
"""A shorter queue empties before an offer could help."""
_BACKOFF_MIN_S = 0.01
"""The first delay between offers. It doubles while no offer is taken."""
_BACKOFF_MAX_S = knobs.tunes(0.5)
"""The longest such delay."""
_REFUSAL_TTL_S = knobs.tunes(0.25)
"""A node that was refused longer ago has found another worker, or will ask again."""
_RECHECK_S = 0.05
"""The delay before the next check if no node needs help, or if other nodes are to offer it."""


class IdleOffers:
    """The offers of one node."""

    def __init__(self, state: SchedulerState, table: LoadTable) -> None:
        self._state = state
        self._table = table
        self._next_offer_at = 0.0
        self._backoff_s = _BACKOFF_MIN_S
        self._seed = 0
        self._refused: dict[bytes, float] = {}
        """The nodes whose requests this node has refused, with the time of the refusal."""

    def request_refused(self, node: bytes, now: float) -> None:
        """Remember a refused requester, to send it an offer when a worker is free."""
        self._refused[node] = now

    def worker_granted(self) -> None:
        """Reset the backoff, because a node has taken a worker."""
        self._backoff_s = _BACKOFF_MIN_S

    @property
    def is_idle(self) -> bool:
        """Whether this node has a free CPU that no local or remote work waits for."""
        state = self._state
        return state.resources.fits({CPU: 1}) and self._table.has_others() and not state.has_demand

    def due_s(self, now: float) -> float:
        """Return the number of seconds until tick() is due."""
        if not self.is_idle:
            return float("inf")
        return 0.0 if self._refused else max(0.0, self._next_offer_at - now)

    def tick(self, now: float) -> None:
        """Offer free workers to nodes that have queued work."""
        if not self.is_idle:
            return
        self._offer_to_refused(now)
        if now < self._next_offer_at:
            return
        self._seed += 1
        node = choose_overloaded_node(self._table, seed=self._seed)
        if node is None:
            self._next_offer_at = now + _RECHECK_S
            return
        self._next_offer_at = now + self._backoff_s
        self._backoff_s = min(_BACKOFF_MAX_S, self._backoff_s * 2)
        self._state.commands.append(Offer(node))

    def _offer_to_refused(self, now: float) -> None:
        """Send an offer to recently refused nodes, one for each free CPU."""
        if not self._refused:
            return
        rows = self._table.rows
        waiting = [
            node
            for node, refused_at in self._refused.items()
            if node in rows and now - refused_at < _REFUSAL_TTL_S
        ]
        self._seed += 1
        waiting.sort(key=lambda node: hash_fraction(self._seed, self._table.own, node))
        free = max(1, self._state.resources.available.get(CPU, 0) // RESOURCE_UNITS)
        for node in waiting[:free]:
            self._state.commands.append(Offer(node))
        self._refused = {node: self._refused[node] for node in waiting[free:]}


def choose_overloaded_node(table: LoadTable, *, seed: int) -> bytes | None:
    """Return a node with a long queue, or None if there is none or other idle nodes will help.

    Args:
        seed: a different number for each call.
    """
    nodes = table.candidates
    if table.own not in nodes:
        return None
    start = int(hash_fraction(seed, table.own, 2) * len(nodes))
    waiting: list[tuple[bytes, float]] = []
    tasks, idle = 0, 1
    for step in range(min(len(nodes), SAMPLE_MAX)):
        row = table.rows[nodes[(start + step) % len(nodes)]]
        if row.node == table.own:
            continue
        if row.queue_tasks and row.wait_us > _LONG_QUEUE_US:
            waiting.append((row.node, row.wait_us * row.slots))
            tasks += row.queue_tasks
        idle += not row.queue_tasks
    # Offer only with a probability, so that a hundred idle nodes do not all help with five tasks.
    if not waiting or hash_fraction(seed, table.own, 4) * idle > tasks:
        return None
    point = hash_fraction(seed, table.own, 3) * sum(work for _node, work in waiting)
    for node, work in waiting:
        point -= work
        if point < 0:
            return node
    return waiting[-1][0]
