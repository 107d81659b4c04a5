"""Tests that an exception reaches its caller with its type, fields and traceback."""

import itertools
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass
from email.message import Message
from typing import Any
from unittest.mock import Mock
from urllib.error import HTTPError

import pytest

from zray.errors import ActorDiedError, SerializationError, TaskError, ZrayError
from zray.serialization import contained_refs
from zray.serialization.exceptions import decode_exception, encode_exception
from zray.serialization.reducers import deregister_serializer, register_serializer


def raised_by(function: Callable[[], Any]) -> BaseException:
    """Run a function that raises, and return what it raised."""
    try:
        function()
    except BaseException as error:
        return error
    raise AssertionError("no exception was raised")


def through(error: BaseException, **place: Any) -> Any:
    """Send an exception from a worker to its caller."""
    return decode_exception(encode_exception(error, where="module.function", **place))


class WithFields(ValueError):
    def __init__(self, text: str, code: int = 3) -> None:
        super().__init__(text, code)
        self.code = code

    def doubled(self) -> int:
        return self.code * 2


class NeedsArguments(Exception):
    def __init__(self, first: int, second: int) -> None:
        super().__init__("only a text")


class HoldsLock(Exception):
    def __init__(self) -> None:
        super().__init__("busy")
        self.lock = threading.Lock()


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("no words")


class KeywordsOnly(Exception):
    def __init__(self, *, code: int) -> None:
        super().__init__(f"code {code}")
        self.code = code


@dataclass(frozen=True)
class Frozen(Exception):
    code: int


class CodedGroup(ExceptionGroup[Exception]):
    code: int

    def __new__(cls, code: int, errors: list[Exception]) -> CodedGroup:
        made = super().__new__(cls, f"code {code}", errors)
        made.code = code
        return made


class Counted(Exception):
    made = 0

    def __init__(self) -> None:
        super().__init__()
        Counted.made += 1
        self.number = Counted.made


class MakesItsLock(Exception):
    def __init__(self) -> None:
        super().__init__()
        self.lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return MakesItsLock, ()


class BecomesInt(Exception):
    def __reduce__(self) -> tuple[Any, ...]:
        return int, (5,)


def fail_with_fields() -> None:
    raise WithFields("bad", 21)


def test_the_error_is_both_a_task_error_and_the_users_type_with_its_fields() -> None:
    error = through(raised_by(fail_with_fields), pid=42, node_id="ab" * 8)
    assert isinstance(error, TaskError)
    assert isinstance(error, WithFields)
    assert error.args == ("bad", 21)
    assert error.doubled() == 42
    assert type(error.cause) is WithFields
    assert (error.pid, error.node_id, error.function_name) == (42, "ab" * 8, "module.function")


def test_the_message_has_the_remote_user_traceback_and_the_location() -> None:
    text = str(through(raised_by(fail_with_fields), pid=42, node_id="ab" * 8))
    assert "in fail_with_fields" in text
    assert 'raise WithFields("bad", 21)' in text
    assert "module.function (pid 42, node abababab)" in text


def test_fields_of_builtin_types_survive() -> None:
    missing = through(raised_by(lambda: os.stat("/no/such/file")))
    assert isinstance(missing, FileNotFoundError)
    assert (missing.errno, missing.filename) == (2, "/no/such/file")
    group = through(raised_by(lambda: _raise(ExceptionGroup("several", [KeyError(1)]))))
    assert isinstance(group, ExceptionGroup)
    assert type(group.exceptions[0]) is KeyError


def _raise(error: BaseException) -> None:
    raise error


def test_the_chain_of_causes_is_kept() -> None:
    def fail() -> None:
        try:
            try:
                raise OSError(5, "disk")
            except OSError as error:
                raise KeyError("row") from error
        except KeyError as error:
            raise ValueError("table") from error

    error = through(raised_by(fail))
    assert type(error.__cause__) is KeyError
    assert type(error.__cause__.__cause__) is OSError
    assert error.cause.__cause__ is error.__cause__


def test_the_exception_context_is_kept() -> None:
    def fail() -> None:
        try:
            raise KeyError("row")
        except KeyError:
            raise ValueError("table")  # noqa: B904 - the implicit chain is what is tested

    error = through(raised_by(fail))
    assert error.__cause__ is None
    assert type(error.cause.__context__) is KeyError


def test_a_cause_with_a_field_that_cannot_be_pickled_arrives_without_it() -> None:
    error = through(raised_by(lambda: _raise_from(ValueError("outer"), HoldsLock())))
    assert isinstance(error, ValueError)
    assert isinstance(error.__cause__, HoldsLock)
    assert error.__cause__.args == ("busy",)


def _raise_from(error: BaseException, cause: BaseException) -> None:
    raise error from cause


@pytest.mark.parametrize(
    "error",
    [
        NeedsArguments(1, 2),
        KeywordsOnly(code=4),
        BecomesInt(5),
        Frozen(6),
        HTTPError("http://x", 404, "not found", Message(), None),
        AttributeError("no x", name="x", obj=threading.Lock()),
        ExceptionGroup("several", [KeywordsOnly(code=4), ValueError(2)]),
        CodedGroup(7, [ValueError(1)]),
    ],
    ids=lambda error: type(error).__name__,
)
@pytest.mark.filterwarnings("ignore:Implicitly cleaning up <HTTPError:ResourceWarning")
def test_an_exception_arrives_regardless_of_its_init_signature(error: Exception) -> None:
    arrived = through(raised_by(lambda: _raise(error)))
    assert isinstance(arrived, type(error))
    assert repr(arrived.args) == repr(error.args)
    for name in ("code", "first", "reason", "name", "exceptions"):
        if hasattr(error, name):
            assert repr(getattr(arrived, name)) == repr(getattr(error, name))
    assert not hasattr(arrived, "__notes__")


def test_decoding_does_not_call_init() -> None:
    Counted.made = 0
    error = through(raised_by(lambda: _raise(Counted())))
    assert (error.number, Counted.made) == (1, 1)


def test_unpicklable_fields_are_left_out_and_named() -> None:
    error: Any = HoldsLock()
    error.args = ("busy", threading.Lock())
    error.sizes, error.places = [1, 2], {"here": [threading.Lock()]}
    error.add_note("a note of the user's")
    arrived = through(raised_by(lambda: _raise(error)))
    assert isinstance(arrived, HoldsLock)
    assert arrived.args == ("busy", "<lock that can't be sent>")
    assert vars(arrived)["sizes"] == [1, 2]
    assert not hasattr(arrived, "lock")
    first, lost = arrived.__notes__
    assert first == "a note of the user's"
    assert "lock (TypeError: cannot pickle '_thread.lock' object)" in lost
    assert "places, because of places['here'][0] (" in lost
    assert "args[1] (" in lost


def test_a_nested_exception_loses_only_its_unpicklable_fields() -> None:
    error = ValueError("many", {"last": [HoldsLock()]})
    error.__cause__ = RuntimeError()
    holder = ExceptionGroup("group", [error])
    arrived = through(raised_by(lambda: _raise(holder)))
    (inner,) = arrived.exceptions
    assert type(inner.args[1]["last"][0]) is HoldsLock
    assert "lock" in inner.args[1]["last"][0].__notes__[0]
    assert type(inner.__cause__) is RuntimeError


def test_a_self_referencing_exception_arrives() -> None:
    error: Any = HoldsLock()
    error.args = (error, [error])
    error.itself = {"error": error}
    arrived = through(raised_by(lambda: _raise(error)))
    assert arrived.cause.itself["error"] is arrived.cause


def test_a_custom_reduce_is_used_if_it_restores_the_exception() -> None:
    arrived = through(raised_by(lambda: _raise(MakesItsLock())))
    assert arrived.lock.acquire(blocking=False)


def test_a_compiled_exception_that_needs_its_own_reduce_arrives() -> None:
    pydantic = pytest.importorskip("pydantic")
    model = pydantic.create_model("Model", size=(int, ...))
    arrived: Any = through(raised_by(lambda: model(size="large")))
    assert type(arrived.cause) is pydantic.ValidationError
    assert ValueError in type(arrived).__mro__, "pydantic's own class cannot be subclassed"
    assert arrived.cause.errors()[0]["loc"] == ("size",)


def test_an_exception_with_an_unpicklable_class_arrives_as_its_nearest_ancestor() -> None:
    guard = threading.Lock()

    class Guarded(KeyError):
        def held(self) -> bool:
            return guard.locked()

    arrived = through(raised_by(lambda: _raise(Guarded("row"))))
    assert isinstance(arrived, KeyError)
    assert arrived.args == ("row",)
    assert "its class" in arrived.__notes__[0]


def test_an_undecodable_exception_becomes_a_serialization_error_with_the_reason() -> None:
    data = encode_exception(raised_by(fail_with_fields), where="f")
    arrived = decode_exception(data.replace(b"WithFields", b"WithFielts"))
    assert isinstance(arrived, TaskError)
    assert isinstance(arrived, SerializationError)
    assert "WithFielts" in arrived.__notes__[0]
    assert "in fail_with_fields" in str(arrived)


def test_an_exception_that_cannot_be_printed_still_arrives() -> None:
    error = through(raised_by(lambda: _raise(Unprintable())))
    assert isinstance(error, Unprintable)
    assert "Unprintable" in str(error)


class _Ref:
    def __reduce__(self) -> tuple[Any, ...]:
        contained_refs.record(self)
        return int, (1,)


def test_a_zray_error_does_not_carry_a_ref_that_nothing_keeps_alive() -> None:
    sent = SerializationError("x")
    vars(sent)["ref"] = _Ref()
    assert "ref" not in vars(through(raised_by(lambda: _raise(sent))))


def test_refs_in_an_exception_are_left_out() -> None:
    error = through(raised_by(lambda: _raise(ValueError("x", _Ref()))))
    assert isinstance(error, ValueError)
    assert error.args[0] == "x"
    assert "ObjectRefs" in error.__notes__[0]


@pytest.mark.parametrize("error", [SystemExit(3), GeneratorExit()])
def test_an_exception_that_would_silently_exit_the_caller_is_a_plain_task_error(
    error: BaseException,
) -> None:
    arrived = through(raised_by(lambda: _raise(error)))
    assert type(arrived) is TaskError
    assert type(arrived.cause) is type(error)


def test_zrays_own_errors_arrive_unwrapped_with_a_note_of_their_origin() -> None:
    died = ActorDiedError("it is gone", actor_id="77", reason="killed")
    arrived = through(raised_by(lambda: _raise(died)))
    assert type(arrived) is ActorDiedError
    assert (arrived.actor_id, arrived.reason, str(arrived)) == ("77", "killed", "it is gone")
    assert arrived.__notes__ == ["Raised in module.function."]
    assert not hasattr(died, "__notes__")


def test_a_zray_error_subclass_may_have_unpicklable_fields() -> None:
    class Odd(ZrayError):
        def __init__(self) -> None:
            super().__init__("odd")
            self.lock = threading.Lock()

    arrived = through(raised_by(lambda: _raise(Odd())))
    assert type(arrived) is Odd
    assert "lock" in arrived.__notes__[0]


def test_an_error_passed_on_by_an_outer_task_keeps_its_type_and_both_tracebacks() -> None:
    inner = through(raised_by(fail_with_fields))
    outer = through(raised_by(lambda: _raise(inner)))
    assert isinstance(outer, WithFields)
    assert outer.doubled() == 42
    assert "in fail_with_fields" in str(outer)
    assert "in _raise" in str(outer)


def test_each_decoding_makes_a_new_exception() -> None:
    data = encode_exception(ValueError(1), where="f")
    assert decode_exception(data) is not decode_exception(memoryview(data))


def test_garbled_bytes_are_a_serialization_error() -> None:
    with pytest.raises(SerializationError, match="garbled"):
        decode_exception(b"nonsense")


def test_a_registered_serializer_applies_to_exceptions() -> None:
    register_serializer(
        WithFields, serializer=str, deserializer=lambda _text: WithFields("from the serializer", 7)
    )
    try:
        arrived = through(WithFields("here"))
    finally:
        deregister_serializer(WithFields)
    assert arrived.cause.args == ("from the serializer", 7)
    assert "from the serializer" not in str(arrived)


def chained(length: int) -> BaseException:
    errors = [ValueError(f"attempt {number}") for number in range(length)]
    for error, cause in itertools.pairwise(errors):
        error.__cause__ = cause
    return errors[0]


@pytest.mark.reaches("serialization.exceptions._CHAIN_LEN_MAX", 2)
def test_the_traceback_text_has_the_causes_that_are_not_sent() -> None:
    error = through(chained(4))
    assert error.cause.__cause__.__cause__ is None
    assert "attempt 3" in error.traceback_text


@pytest.mark.reaches("serialization.exception_pickler._LINKS_MAX", 2)
def test_a_nested_exception_that_loses_its_cause_has_a_note() -> None:
    last = through(RuntimeError(chained(5))).cause.args[0].__cause__.__cause__
    assert last.__cause__ is None
    assert "the chain is too long" in last.__notes__[0]


@pytest.mark.reaches("serialization.exceptions._MESSAGE_LEN_MAX", 12)
def test_a_long_message_is_truncated_for_a_caller_that_lacks_the_class(monkeypatch: Any) -> None:
    data = encode_exception(ValueError("first\nsecond line"), where="f")
    monkeypatch.setattr(
        "zray.serialization.exceptions.decode_chain", Mock(side_effect=SerializationError("no"))
    )
    assert "first\nsecon…" in decode_exception(data).summary


@pytest.mark.reaches("serialization.exception_fields._STACK_CACHE_MAX", 1)
def test_more_stacks_than_are_cached_keep_their_lines() -> None:
    def first() -> None:
        raise ValueError

    def second() -> None:
        raise ValueError

    for function in [first, second] * 2:
        assert f"in {function.__name__}\n" in through(raised_by(function)).traceback_text
