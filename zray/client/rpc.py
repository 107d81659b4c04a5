"""Requests of a client to its node, and their answers.

The node answers in order, and the thread that asks reads the stream itself. If an exception ends a
request early, the next request first reads the pending answer and stores it in its Question.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

from zray import errors
from zray.interrupts.atomic import at_once, called, run_all
from zray.interrupts.locks import OwnLock
from zray.interrupts.reentrancy import REENTRANT, is_within_another_call
from zray.protocol import frames, messages
from zray.protocol.limits import GOODBYE_TIMEOUT_S
from zray.serialization.exceptions import decode_exception

if TYPE_CHECKING:
    from zray.net.rpc_stream import Calls
    from zray.session.session import Session


class _Client(Protocol):
    """What questions use of their client."""

    role: str
    program_failed: bool | None
    session: Session
    calls: Calls
    send_lock: OwnLock
    node_died: str | None

    def check_usable(self) -> None: ...
    def flush(self) -> None: ...
    def put_right(self) -> None: ...
    def node_lost(self, reason: str) -> None: ...
    def died_error(self) -> errors.ZrayError: ...


class Question:
    """A request to the node, and what it has answered."""

    __slots__ = ("answer", "is_ahead")

    def __init__(self) -> None:
        self.answer: bytes | None = None
        self.is_ahead = False
        """Nobody waits for it, and the node answers it at once."""

    def value(self) -> Any:
        """Return what the answer brings; raises the error that it is."""
        assert self.answer is not None
        answer = frames.unpack(self.answer)
        if answer[1] != messages.ANSWER:
            raise errors.RemoteProtocolError(f"a request was answered by message {answer[1]}")
        refusal, value = answer[3:5]
        if refusal is not None:
            raise decode_exception(refusal)
        return value


class Questions:
    """The requests of one client."""

    def __init__(self, client: _Client) -> None:
        self._client = client
        self.lock = OwnLock()
        """Held while a thread asks and waits."""
        self._owed: list[Question] = []
        """Not answered yet, in the order the node was asked."""
        self.ahead: list[tuple[bytes, Question]] = []
        """Nobody waits for these: they leave with the next flush, and wake the node no more."""
        self.has_refused = False
        """A handler's request was refused during the current one, and may have been deferred."""

    def _begin(self) -> None:
        """Refuse a handler's request if its thread is in the middle of using the stream."""
        self._client.check_usable()
        is_in_use = self.lock._is_owned() or self._client.send_lock._is_owned()
        if is_in_use and is_within_another_call(sys._getframe(1)):
            self.has_refused = True
            raise errors.ReentrantWaitError(REENTRANT)

    def ask(
        self, question: Question, kind: int, *fields: Any, then: Callable[[], object] = bool
    ) -> Any:
        """Ask the node and return its answer; raises the error it answers with.

        Args:
            question: a new one.
            kind: of the message.
            fields: its fields.
            then: a function of C for the step that sends it: it notes who is to have the answer.
        """
        client = self._client
        self._begin()
        try:
            with self.lock:
                self.has_refused = False
                client.flush()
                # One that was cut off is answered first, so that answers come in order.
                while self._owed and self._take_answer():
                    pass
                with client.send_lock:
                    try:
                        packed = frames.pack(kind, *fields)
                        steps = (partial(self._owed.append, question), then)
                        client.calls.send([packed], partial(run_all, map(called, steps)))
                    except OSError as error:
                        client.node_lost(f"its socket is closed ({error})")
                self._read_until_answered(question)
        except BaseException:
            client.put_right()
            raise
        return self._value(question)

    def ask_ahead(
        self, question: Question, kind: int, *fields: Any, then: Callable[[], object]
    ) -> None:
        """Have the next flush ask this as well, and note it in the same step as `then` does.

        await_answer() brings what comes of it.
        """
        question.is_ahead = True
        at_once(partial(self.ahead.append, (frames.pack(kind, *fields), question)), then)

    def is_unasked(self, question: Question) -> bool:
        """Whether no flush has come since ask_ahead()."""
        return any(question is other for _packed, other in self.ahead)

    def leaving_ahead(self) -> tuple[list[bytes], list[Callable[[], object]]]:
        """Return what was asked ahead, and functions of C for the step that sends it.

        Nothing where another answer is owed: that may take its time, and theirs would pass for it.
        """
        leaving = self.ahead[:] if all(each.is_ahead for each in self._owed[:]) else []
        asked = partial(self._owed.extend, [question for _packed, question in leaving])
        forget = partial(self.ahead.__delitem__, slice(0, len(leaving)))
        return [packed for packed, _question in leaving], [asked, forget]

    def await_answer(self, question: Question) -> Any:
        """Return the answer to what a flush has asked; raises the error that it is."""
        if question.answer is None:
            self._begin()
            try:
                with self.lock:
                    self._read_until_answered(question)
            except BaseException:
                self._client.put_right()
                raise
        return self._value(question)

    def hear(self, wanted: Collection[Question], *, waits: bool = True) -> None:
        """Read the answers to these, unless another is due before them or a thread is at it.

        Args:
            wanted: some that were asked ahead.
            waits: also for those that have not come.
        """
        if not self.lock.is_mine and self.lock.acquire(False):
            try:
                while self._owed and self._owed[0] in wanted:
                    if not (waits or self._client.calls.has_come) or not self._take_answer():
                        break
            finally:
                self.lock.release()

    def _read_until_answered(self, question: Question) -> None:
        while question.answer is None and self._client.node_died is None and self._take_answer():
            pass

    def _value(self, question: Question) -> Any:
        if question.answer is None:
            self._client.node_lost("it closed the connection during a request")
            raise self._client.died_error()
        return question.value()

    def _take_answer(self) -> bool:
        """Give the next answer to the oldest question; False where none will come."""
        calls = self._client.calls
        try:
            if not calls.receive():
                return False
        except OSError:
            return False  # It died with words of ours unread: a reset instead of an end.
        question = self._owed[0]
        question.answer = calls.answers[0]
        at_once(calls.answers.popleft, partial(self._owed.pop, 0))
        return True

    def say_goodbye(self) -> None:
        """A driver waits for the answer: all that its tasks have printed comes before it."""
        client, question = self._client, Question()
        with client.send_lock:
            is_done = not client.session.is_needed
            last = frames.pack(messages.GOODBYE, client.program_failed, is_done)
            client.calls.send([last], partial(self._owed.append, question))
        if client.role == "driver" and self.lock.acquire(timeout=GOODBYE_TIMEOUT_S):
            try:
                client.calls.socket.settimeout(GOODBYE_TIMEOUT_S)
                while question.answer is None and self._take_answer():
                    pass
            finally:
                self.lock.release()
