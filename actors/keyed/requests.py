"""The answers of keys to calls with a request id. Each is a row that commits with its turn.

A concurrent repeat waits in its key's mailbox and then finds the row, so no row says "in progress".
A turn that is undone leaves none. The rows outlast the deletion of their key.
"""

from collections.abc import Callable
from hashlib import blake2b
from typing import Any, NamedTuple

from zray import errors
from zray.interrupts.reentrancy import calls_user_code
from zray.protocol.method_names import client_of
from zray.protocol.packing import packb, unpackb
from zray.protocol.specs import FINGERPRINTS
from zray.serialization import bindings
from zray.serialization.exceptions import decode_chain
from zray.serialization.fingerprint_kinds import kind_in_use

from ..fingerprints import of_request
from ..recovery.step_outcomes import encode_error
from .database import ANSWER
from .deletions import Deletions
from .shard_store import ShardStore
from .turn import Answer, Turn


class _Row(NamedTuple):
    method: str
    fingerprint: int
    """That of the arguments."""
    has_raised: bool
    outcome: bytes
    kind: int = FINGERPRINTS
    """The kind of the fingerprint. A row from before cluster version 8 lacks this field."""

    def packed(self) -> bytes:
        return packb(self[:-1] if self.kind == FINGERPRINTS else self)


class Requests:
    """The request ids of one shard's keys."""

    def __init__(self, store: ShardStore, deletions: Deletions, ttl_s: float) -> None:
        self._store, self._deletions, self._ttl_s = store, deletions, ttl_s

    @calls_user_code
    def answer(
        self, turn: Turn, method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        """Return or raise the stored outcome, or else run the method and keep its outcome."""
        row, name = _row_of(turn), turn.target.name
        arguments = (args, kwargs) if kwargs else args
        if (stored := self._store.read(row)) is not None:
            first = _Row(*unpackb(stored))
            fingerprint = of_request(arguments, first.kind)
            turn.is_answered = True
            return self._repeat(turn, row, first, fingerprint)
        fingerprint = of_request(arguments, kind := kind_in_use())
        try:
            value = method(*args, **kwargs)
            encoded = self._store.codec.dump_item(value)
        except BaseException as error:
            outcome = encode_error(_outcome_of(turn, error))
            turn.answer = Answer(row, _Row(name, fingerprint, True, outcome, kind).packed(), ())
            raise
        outcome = b"".join(encoded.parts)
        packed = _Row(name, fingerprint, False, outcome, kind).packed()
        turn.answer = Answer(row, packed, encoded.refs)
        return value

    def _repeat(self, turn: Turn, row: bytes, first: _Row, fingerprint: int) -> Any:
        store = self._store
        request = f"the request {turn.target.request_id!r} of {store.label(turn.key.packed)}"
        if (first.method, first.fingerprint) != (turn.target.name, fingerprint):
            what = f"has called {first.method}"
            advice = "give each request its own id"
            if first.method == turn.target.name:
                what = "had other arguments"
                advice += ". A repeat needs the same handles, and the same nested ObjectRefs"
            raise errors.OptionError(
                f"{request} {what}, so this call has not run: {advice}", option="request_id"
            )
        try:
            if not first.has_raised:
                with store.refs.loading(row):
                    return store.codec.load_item(first.outcome)
            with bindings.using(store.codec.table, bindings.STORED):
                raised = decode_chain(unpackb(first.outcome))
        except Exception as error:
            raise errors.SerializationError(
                f"{request} has run, and does not run again, but its outcome can't be loaded:"
                f" {error}"
            ) from error
        assert raised is not None
        raise raised

    def save(self, answer: Answer) -> None:
        self._store.add(answer.row, answer.value)
        if answer.refs:
            self._store.refs.store(answer.row, {each.id: each for each in answer.refs})
        self._deletions.add_row(answer.row, self._ttl_s)


def _row_of(turn: Turn) -> bytes:
    # One member of a gateway must not get the reply to another.
    member = (client_of(turn.call.method) or (None,))[0]
    digest = blake2b(packb((member, turn.target.request_id)), digest_size=16).digest()
    return ANSWER + turn.key.slot + digest


def _outcome_of(turn: Turn, error: BaseException) -> Exception:
    """Return the error for a repeat. A cancellation or an exit keeps the changes so far too."""
    if isinstance(error, Exception):
        return error
    first = f"the first call with the request id {turn.target.request_id!r}"
    advice = "Its changes up to then stand, and it does not run again"
    if isinstance(error, SystemExit):
        return errors.ActorDiedError(f"{first} has ended its key. {advice}", reason="it exited")
    return errors.TaskCancelledError(f"{first} was cancelled, or has timed out. {advice}")
