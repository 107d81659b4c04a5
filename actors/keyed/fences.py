"""Keeps a call that is no turn of a key, such as keys() or a watch, behind the earlier turns.

A shard routes ahead of its turns, so such a call would overtake them. It waits at a *fence* in each
key that it concerns, while other keys go on. A key passes its fence when its earlier calls have
finished, or when it cannot start one, because a turn that waits may be waiting for that very call.
"""

from collections import deque
from collections.abc import Callable, Container, Iterable
from typing import NamedTuple

from ..methods.mailbox import CallId
from .turn import ActiveKey

Action = Callable[[], object]


class _Fence(NamedTuple):
    after: CallId
    action: Action


class Fences:
    """A state machine without I/O. The shard runs the actions that its methods return."""

    def __init__(self, ready: Container[ActiveKey], unfinished: Container[CallId]) -> None:
        self._ready, self._unfinished = ready, unfinished
        self._by_key: dict[ActiveKey, deque[_Fence]] = {}
        self.held: dict[Action, int] = {}
        """The number of fences that each action still waits at."""

    def hold(self, action: Action, keys: Iterable[ActiveKey]) -> bool:
        """Put an action behind the calls that these keys can start. Return False if none can."""
        for key in keys:
            if key in self._ready and key.turn is None and key.mailbox.inbox:
                last = key.mailbox.inbox[-1]
                fence = _Fence((last.client, last.number), action)
                self._by_key.setdefault(key, deque()).append(fence)
                self.held[action] = self.held.get(action, 0) + 1
        return action in self.held

    def on_turn(self, key: ActiveKey) -> list[Action]:
        """Return the actions that are due after a key has had its turn."""
        fences, due = self._by_key.pop(key, deque[_Fence]()), list[Action]()
        while fences and not (key in self._ready and fences[0].after in self._unfinished):
            action = fences.popleft().action
            self.held[action] -= 1
            if not self.held[action]:
                del self.held[action]
                due.append(action)
        if fences:
            self._by_key[key] = fences
        return due

    def on_idle(self) -> list[Action]:
        """Return all actions, because no key can start a call."""
        due, self.held, self._by_key = [*self.held], {}, {}
        return due
