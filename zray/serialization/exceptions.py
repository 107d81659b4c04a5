"""Carries the exception that a task raised to the task's caller.

The caller gets a TaskError that is also an instance of the exception's own class. Its text has the
remote traceback, and `.cause` is the original exception with its __cause__ chain. zray's own errors
arrive as themselves. If the caller cannot unpickle the exception, it still gets the text, in an
error that is also a SerializationError. A broken __reduce__ or __str__ is described in the report
and never makes the report fail.
"""

import pickle
from functools import partial
from typing import Any

from zray.errors import (
    OutOfMemoryError,
    SerializationError,
    TaskCancelledError,
    TaskError,
    ZrayError,
)
from zray.interrupts.atomic import succeeds_on_retry
from zray.protocol import knobs
from zray.protocol.sizes import truncated
from zray.serialization.exception_fields import link as set_origin
from zray.serialization.exception_fields import one_line

from . import contained_refs

_VERSION = 1
_MESSAGE_LEN_MAX = knobs.counts(10_000)
"""The length of the message for a caller that lacks the exception's class."""
_CHAIN_LEN_MAX = knobs.counts(16)
"""The most chained exceptions that are sent as objects. The traceback text has all of them."""


def encode_exception(error: BaseException, *, where: str, pid: int = 0, node_id: str = "") -> bytes:
    """Encode the exception that a task or method raised.

    The pickle is tested with a round trip, so that the caller can read it.

    Args:
        error: the exception, with its traceback.
        where: the qualified name of the function or method that raised it.
        pid: the worker's process id.
        node_id: the id of the worker's node, in hex.
    """
    if isinstance(error, TaskError) and isinstance(error.cause, TaskCancelledError):
        error = error.cause  # The caller wraps it in a TaskError again.
    if isinstance(error, ZrayError) and not isinstance(error, TaskError):
        system, reason = encode_chain(error)
        if system:
            return pickle.dumps((_VERSION, where, system, None, ""), 5)
        error = _unpicklable_substitute(error, reason)
    report = TaskError.from_exception(error, function_name=where, pid=pid, node_id=node_id)
    fields = [report.summary, report.function_name, report.traceback_text, pid, node_id]
    if report.cause is not None and (rest := _rest_of_message(report.cause)):
        fields.append(rest)
    chain: list[tuple[bool, bytes]] = []
    reason = ""
    if report.cause is not None:
        chain, reason = encode_chain(report.cause)
    return pickle.dumps((_VERSION, where, chain, (*fields,), reason), 5)


def decode_exception(data: bytes | memoryview) -> BaseException:
    """Return a new exception for the caller to raise.

    Raises:
        SerializationError: the bytes did not come from encode_exception().
    """
    try:
        version, where, chain, fields, reason = pickle.loads(data)
    except Exception as error:
        if succeeds_on_retry(partial(pickle.loads, data)):
            raise  # An asynchronous exception, such as the program's own timeout.
        raise SerializationError(f"an exception arrived garbled: {error}") from error
    if version != _VERSION:
        raise SerializationError(
            f"an exception arrived in format {version}, not {_VERSION}: all processes of a cluster "
            "must run the same release of zray"
        )
    cause: BaseException | None = None
    try:
        cause = decode_chain(chain)
    except (SerializationError, OutOfMemoryError) as error:
        reason = str(error)
    if fields is None:
        if cause is None:
            return SerializationError(f"{where} failed, and its error did not arrive: {reason}")
        cause.add_note(f"Raised in {where}.")
        if isinstance(cause, TaskCancelledError) and cause.had_begun:
            report = TaskError(one_line(cause), function_name=where, cause=cause)
            return report.as_instanceof_cause()
        return cause
    summary, function_name, traceback_text, pid, node_id, *rest = fields
    report = TaskError(
        summary if cause is not None else "".join([summary, *rest]),
        function_name=function_name,
        traceback_text=traceback_text,
        cause=cause,
        pid=pid,
        node_id=node_id,
    )
    if cause is None:
        return report.without_cause(reason).as_instanceof_cause() if reason else report
    raised = report.as_instanceof_cause()
    set_origin(raised, cause.__cause__, None, cause.__suppress_context__)
    return raised


def report_of(data: bytes | memoryview) -> ZrayError:
    """Return an exception's report without unpickling the exception, so that no user code runs.

    Raises SerializationError as decode_exception() does.
    """
    try:
        _version, where, chain, fields, _reason = pickle.loads(data)
        if fields is None:  # One of zray's own errors, whose causes may be user exceptions.
            own = decode_chain(chain[:1])
            return own if isinstance(own, ZrayError) else ZrayError(f"{where} failed")
        summary, function_name, text, pid, node_id, *_rest = fields
    except Exception as error:
        raise SerializationError(f"an exception arrived garbled: {error}") from error
    return TaskError(
        summary, function_name=function_name, traceback_text=text, pid=pid, node_id=node_id
    )


def report_or_error_of(data: bytes | memoryview) -> ZrayError:
    """Do as report_of() does, but return the SerializationError of garbled data."""
    try:
        return report_of(data)
    except SerializationError as error:
        return error


def _rest_of_message(error: BaseException) -> str:
    """Return what one_line() omits of a message, for a caller that lacks the exception's class."""
    try:
        text = truncated(str(error), _MESSAGE_LEN_MAX, lambda: knobs.reached("_MESSAGE_LEN_MAX"))
    except Exception:
        return ""  # one_line() has reported it.
    return text.removeprefix(text.splitlines()[0]) if text else ""


def encode_chain(error: BaseException) -> tuple[list[tuple[bool, bytes]], str]:
    """Pickle an exception and its chain, as (is a __cause__ and not a __context__, bytes) pairs.

    If the first exception cannot be pickled, return an empty chain and the reason. A later one that
    cannot be pickled ends the chain; the traceback text still has it.
    """
    chain: list[tuple[bool, bytes]] = []
    link: BaseException | None = error
    is_cause = True
    while link is not None and len(chain) < _CHAIN_LEN_MAX:
        try:
            chain.append((is_cause, _encode_one(link)))
        except Exception as refusal:
            return chain, "" if chain else f"{type(refusal).__name__}: {refusal}"
        is_cause = link.__cause__ is not None
        shown = is_cause or not link.__suppress_context__
        link = (link.__cause__ or link.__context__) if shown else None
    if link is not None:
        knobs.reached("_CHAIN_LEN_MAX")
    return chain, ""


def _encode_one(error: BaseException) -> bytes:
    """Pickle one exception so that it can be unpickled, or raise pickle's error."""
    if type(error).__module__ == "zray.errors":
        # A node reports these errors too, and should not import cloudpickle.
        refs = contained_refs.start()
        try:
            data = pickle.dumps(error, 5)
            if not refs:  # An error cannot keep objects alive.
                pickle.loads(data)
        except Exception:
            data = b""  # It contains a user's exception.
        finally:
            contained_refs.stop(refs)
        if data and not refs:
            return data
    from .exception_pickler import dump_exception

    return dump_exception(error)


def decode_chain(chain: list[tuple[bool, bytes]]) -> BaseException | None:
    """Unpickle the exceptions and chain them; return None for an empty chain."""
    from . import blob  # A node encodes errors and never decodes one, so it starts without this.

    first: BaseException | None = None
    last: BaseException | None = None
    for is_cause, data in chain:
        link: Any = blob.decode(data)
        if first is None or last is None:
            first = link
        else:
            set_origin(last, link if is_cause else None, None if is_cause else link, is_cause)
        last = link
    return first


def _unpicklable_substitute(error: ZrayError, reason: str) -> ZrayError:
    """Replace a ZrayError whose fields cannot be pickled with one that says so."""
    text = f"{type(error).__name__}: {error} (its fields could not be pickled: {reason})"
    return ZrayError(text).with_traceback(error.__traceback__)
