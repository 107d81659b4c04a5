"""Output commit: withholds an actor's replies until another node could recover them.

With survives="node", a reply leaves after another node has the journal up to its call, and every
object that the reply or the journal names is stored on two nodes. The items of a generator are not
withheld. One request about the journal is in flight at a time, and its acknowledgement covers all
calls that had finished by then. The node chooses the replica
(brokers/actor_manager/journal_replication.py).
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
"""The tags of outcomes that are in the node's memory, or refer to objects that are."""


class _Heard(WeakValueDictionary[ActorId, "KeptElsewhere"]):
    """Routes each JOURNAL_ACK to the OutputCommit of its actor."""

    def __call__(self, actor: ActorId, *fields: Any) -> None:
        commit = self.get(actor)
        if commit is not None:  # Otherwise the actor has ended.
            commit.kept(*fields)


class KeptElsewhere:
    """The withheld replies of one incarnation.

    Args:
        send: releases one reply.
    """

    def __init__(self, runtime: Runtime, instance: Instance, send: Callable[..., None]) -> None:
        self._runtime = runtime
        self._actor = instance.actor
        self._send = send
        self.waiting: deque[tuple[int, int, Reply]] = deque()
        """Each reply, with its call's sequence number and the last request id that it waits for."""
        self._asked = False
        self._begun = 0
        """The last call whose start the replica has."""
        self._named: dict[ObjectId, None] = {}
        """The objects that no request has listed yet."""
        self._question = self._answered = instance.incarnation << 32
        """The last request that listed objects, and the last whose objects are replicated. The ids
        exceed those of earlier incarnations, whose acknowledgements may still arrive."""
        self._moved = threading.Condition()
        handlers = runtime.connection.control_handlers
        router = handlers.setdefault(messages.JOURNAL_KEPT, _Heard())
        assert isinstance(router, _Heard)
        router[instance.actor] = self

    def name(self, objects: Iterable[ObjectId]) -> None:
        """Withhold all later replies until these objects are replicated."""
        self._named.update(dict.fromkeys(objects))

    def withhold(self, call: int, reply: Reply) -> None:
        """Withhold the reply of a call that has been committed to the local journal."""
        client, number, result, special = reply
        if special and result[0] in _NAMING:
            self._named[object_id(client, number)] = None
        objects = list(self._named)
        if objects:
            self._named.clear()
            self._question += 1
        self.waiting.append((call, self._question, reply))
        if objects or not self._asked:
            self._ask(objects)

    def _ask(self, objects: list[ObjectId] | None = None) -> None:
        self._asked = True
        self._runtime.sender.notify(messages.JOURNALED, self._actor, self._question, objects or [])

    def await_begun(self, call: int) -> None:
        """Block until the replica has the start of this call and all calls before it."""
        with self._moved:
            while self._begun < call and self._runtime.connection.node_died is None:
                if not self._asked:
                    self._ask()
                self._moved.wait(_LOOK_S)

    def await_copies(self, objects: list[ObjectId]) -> None:
        """Block until these objects are stored on two nodes."""
        self._question = request_id = self._question + 1
        self._ask(objects)
        with self._moved:
            while self._answered < request_id and self._runtime.connection.node_died is None:
                self._moved.wait(_LOOK_S)

    def kept(self, done: int, started: int, acknowledged: int) -> None:
        """Handle JOURNAL_ACK, and release the replies that it covers (I/O thread)."""
        self._answered = max(self._answered, acknowledged)
        waiting = self.waiting
        while waiting:
            call, request_id, reply = waiting[0]
            if call > done or request_id > self._answered:
                break
            waiting.popleft()
            self._send(*reply)
        self._asked = False
        with self._moved:
            self._begun = started
            self._moved.notify_all()
        if waiting:
            self._ask()
        self._runtime.sender.flush()
