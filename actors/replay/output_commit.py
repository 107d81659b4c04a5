"""Replies that wait until another node knows what they say.

What    With survives="node" a reply leaves when another node has the actor's journal up to that
        call, and the values that it or the journal names. One question about the journal is under
        way at a time, and its answer is for all that have ended by then.
Never   decides which node that is (brokers/actor_manager/journal_replication.py).
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakValueDictionary

from zray.client.core_worker import Runtime
from zray.protocol import messages, outcome
from zray.protocol.ids import ActorId, ObjectId, object_id

from ..methods.instance import Instance
from .deduplication import Reply

_LOOK_S = 0.5
_NAMING = frozenset((outcome.STORED, outcome.ELSEWHERE, outcome.HOLDING))
"""Outcomes that lie in the node's memory, or refer to what does."""


class _Heard(WeakValueDictionary[ActorId, "KeptElsewhere"]):
    """The actors of a worker that wait for what other nodes have."""

    def __call__(self, actor: ActorId, *kept: Any) -> None:
        """JOURNAL_KEPT."""
        waiting = self.get(actor)
        if waiting is not None:  # Else it has ended.
            waiting.kept(*kept)


class KeptElsewhere:
    """The replies of one actor.

    Args:
        runtime: of its worker.
        instance: the actor, in one of its lives.
        send: lets one go.
    """

    def __init__(self, runtime: Runtime, instance: Instance, send: Callable[..., None]) -> None:
        self._runtime = runtime
        self._actor = instance.actor
        self._send = send
        self.waiting: deque[tuple[int, int, Reply]] = deque()
        """With the number of their call, over all lives, and that of the last question before."""
        self._asked = False
        self._begun = 0
        """The last call that the copy knows of."""
        self._named: dict[ObjectId, None] = {}
        """Objects that no question has named."""
        self._question = self._answered = instance.incarnation << 32
        """The last one that has named objects, and the last one whose objects are at two nodes:
        above all those of former lives, which may be answered still."""
        self._moved = threading.Condition()
        rules = runtime.connection.control_handlers
        heard = rules.setdefault(messages.JOURNAL_KEPT, _Heard())
        assert isinstance(heard, _Heard)
        heard[instance.actor] = self

    def name(self, objects: Iterable[ObjectId]) -> None:
        """What follows depends on these: nothing leaves before they are at two nodes."""
        self._named.update(dict.fromkeys(objects))

    def withhold(self, call: int, reply: Reply) -> None:
        """A call has ended, and stands in the journal."""
        client, number, found, special = reply
        if special and found[0] in _NAMING:
            self._named[object_id(client, number)] = None
        named = list(self._named)
        if named:
            self._named.clear()
            self._question += 1
        self.waiting.append((call, self._question, reply))
        if named or not self._asked:
            self._ask(named)

    def _ask(self, named: list[ObjectId] | None = None) -> None:
        self._asked = True
        self._runtime.sender.notify(messages.JOURNALED, self._actor, self._question, named or [])

    def await_begun(self, call: int) -> None:
        """Wait until the copy knows that this call runs, and all that had ended before it."""
        with self._moved:
            while self._begun < call and self._runtime.connection.node_died is None:
                if not self._asked:
                    self._ask()
                self._moved.wait(_LOOK_S)

    def await_copies(self, objects: list[ObjectId]) -> None:
        """Wait until these are at two nodes."""
        self._question = question = self._question + 1
        self._ask(objects)
        with self._moved:
            while self._answered < question and self._runtime.connection.node_died is None:
                self._moved.wait(_LOOK_S)

    def kept(self, done: int, begun: int, answered: int) -> None:
        """JOURNAL_KEPT (background thread)."""
        self._answered = max(self._answered, answered)
        waiting = self.waiting
        while waiting:
            call, question, reply = waiting[0]
            if call > done or question > self._answered:
                break
            waiting.popleft()
            self._send(*reply)
        self._asked = False
        with self._moved:
            self._begun = begun
            self._moved.notify_all()
        if waiting:
            self._ask()
        self._runtime.sender.flush()
