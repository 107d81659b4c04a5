"""Calls that this worker makes to actors that know calls again, each with its mark.

What    Stands in for Runtime.call_actor() where such an actor is called. Tells it which makers are
        over: with the next call, or by a call of its own when the worker has been idle.
Never   gives a mark to what can't run again: a task without retries, an actor without a journal.
"""

from __future__ import annotations

import threading
from typing import Any

from zray import errors
from zray.client.actor_client import STREAMING
from zray.client.task_context import Execution
from zray.session.routes import ActorRoute

from .. import current_task
from ..execution_context import Workplace
from .idempotency_keys import POSITION_BYTES, Maker, Mark, Marks, named_by, with_mark

_READY = "__ray_ready__"


class RepeatableCalls:
    """Those of one worker.

    Args:
        workplace: of the worker.
    """

    def __init__(self, workplace: Workplace) -> None:
        self._workplace = workplace
        self._runtime = workplace.runtime
        self.marks = Marks()
        """Where several actors with journals live: those of the one that runs."""
        self._lock = threading.Lock()
        """A task may call from threads of its own."""
        self.has_news = False
        """Whether an actor is to be told of something, sooner or later."""
        self._task: tuple[Execution | None, int] = None, 0
        """The task that has called last, and its number."""
        self._named: dict[tuple[bytes, str | bytes], bytes] = {}
        """By actor and method, how marked names of its calls begin."""

    def _maker(self) -> Maker:
        """Return who calls; b"": it will not run again."""
        execution = current_task.current()
        if execution is None:
            return b""
        if execution.place.actor_id:
            journaled = self._workplace.journaled
            return b"" if journaled is None else journaled.maker
        work = self._workplace.queue.running
        return b"" if work is None or work.task_class.runs_once else execution.task_id

    def call(
        self,
        route: ActorRoute,
        method: str | bytes,
        returns: int,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        retries: int,
        keep: object,
    ) -> int:
        """Do as Runtime.call_actor() does."""
        call = self._runtime.actors.call
        execution, number = self._task
        now = current_task.local.get() or current_task.main
        if now is execution and now is not None and now.number == number and returns != STREAMING:
            beginning = self._named.get((route.actor, method))
            if beginning is not None:
                marks, actor = self.marks, route.actor
                with self._lock:
                    position = marks.count(actor)
                named = beginning + position.to_bytes(POSITION_BYTES, "big")
                try:
                    number = call(route, named, returns, args, kwargs, retries, keep)
                except BaseException:
                    with self._lock:
                        marks.not_called(actor, marks.of(position))
                    raise
                marks.called(actor, number)
                return number
        # Nobody knows which items of a generator have arrived: it runs once more.
        maker = b"" if returns == STREAMING else self._maker()
        if not maker:
            return call(route, method, returns, args, kwargs, retries, keep)
        journaled = self._workplace.journaled
        if journaled is not None:
            journaled.before_telling()
        with self._lock:
            others_ended = self.marks.begin(maker, self._workplace.queue.running)
            if not others_ended:
                mark = self.marks.next(route.actor)
        if others_ended:
            # Now: an actor keeps their outcomes, which may be large.
            self._send_all()
            self._settle()
            with self._lock:
                mark = self.marks.next(route.actor)
        self.has_news = True
        try:
            named = with_mark(method, mark)
            number = call(route, named, returns, args, kwargs, retries, keep)
        except BaseException:
            with self._lock:
                self.marks.not_called(route.actor, mark)
            raise
        self.marks.called(route.actor, number)
        if journaled is None:
            self._goes_on(route, method, maker)
        return number

    def _goes_on(self, route: ActorRoute, method: str | bytes, maker: Maker) -> None:
        """A task has called an actor by this method: its next calls are named in the same way."""
        execution = current_task.current()
        if execution is None or execution.values is not None:
            return  # Of an item of a map: the next one is another task under the same number.
        if self._task != (execution, execution.number):
            self._named.clear()
            self._task = execution, execution.number
        self._named[route.actor, method] = named_by(method, maker, [])

    # -- who is over -------------------------------------------------------------------------------

    def _send_all(self) -> None:
        runtime = self._runtime
        if self._workplace.journaled is not None:
            return  # Its journal has what came of them.
        if runtime.hooks.before_wait is not None:
            runtime.hooks.before_wait()  # What a task that runs has ended before it.
        runtime.sender.flush()

    def _settle(self) -> None:
        """Those who have ended are over where what came of them has left, or is in a journal."""
        journaled = self._workplace.journaled
        if self._workplace.has_sent_all if journaled is None else not journaled.refusal:
            with self._lock:
                self.marks.settle(self._runtime.session.actors.by_number.__contains__)

    def tell(self) -> None:
        """Nothing runs here, nor has for a while: tell all actors who is over."""
        runtime = self._runtime
        self._task = None, 0
        with self._lock:
            self.marks.end()
        self._settle()
        with self._lock:
            over = self.marks.take_over()
        for actor, makers in over.items():
            route = runtime.session.actors.routes.get(actor)
            if route is not None:
                self._tell(route, Mark(b"", 0, makers))
        runtime.sender.flush()
        self.has_news = self.marks.has_news

    def _tell(self, route: ActorRoute, mark: Mark) -> None:
        """Call an actor and forget it: where that fails nobody wants to know."""
        runtime = self._runtime
        try:
            number = runtime.actors.call(route, with_mark(_READY, mark), 0, (), {}, -1, None)
        except errors.PendingCallsLimitError:  # The next time, then.
            with self._lock:
                self.marks.not_called(route.actor, mark)
            return
        with runtime.lock:
            unheard = runtime.session.references.unheard
            unheard.dismiss(number)
            unheard.passed_on(number)
        runtime.garbage.append(number)
