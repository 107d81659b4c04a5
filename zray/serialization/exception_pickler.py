"""Pickles an exception field by field, and leaves out only the fields that cannot be sent.

The exception's __init__ is never called, so it need not accept the exception's args. The same holds
for nested exceptions, such as those in a group or a list. Each field is tested with a round trip. A
field that fails is omitted, and a note on the exception says which one and why. An exception that
holds only plain data takes a fast path, in a tenth of the time.
"""

import copyreg
import io
import itertools
import pickle
from functools import lru_cache
from types import FunctionType
from typing import Any

from zray.errors import SerializationError
from zray.protocol import knobs
from zray.serialization.exception_fields import Fields, blank, fields_of, fill, link, new_arguments

from . import class_cache, contained_refs, type_statements
from .reducers import by_value_pickler, custom_reducers
from .snapshots import NotCacheableError, is_by_reference

_ATOMS = frozenset((int, str, float, bool, bytes, type(None)))
_PLAIN = frozenset((ValueError, TypeError, KeyError, IndexError, RuntimeError, ZeroDivisionError))
_LINKS_MAX = knobs.counts(16)
"""The most nested exceptions that keep their cause and context, because retry loops make long
chains. The others get a note."""
_PICKLE_HOOKS = frozenset(("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"))
_code_by_token: dict[int, Any] = {}
"""Classes and functions by token. A round-trip test passes them by token and does not copy them."""
_tokens = itertools.count()


def dump_exception(error: BaseException) -> bytes:
    """Pickle an exception without its cause and context.

    Raises pickle's error if not even a base class of the exception can be sent.
    """
    if type(error) in _PLAIN and not vars(error) and _ATOMS.issuperset(map(type, error.args)):
        return pickle.dumps(error, 5)  # The most common case, in a third of the time.
    simple = _dump_simple(error)
    if simple is not None:
        return simple
    try:
        return _Planner(error, skip_code=True).dump(error)
    except Exception:
        # The class of the exception or of a field cannot be sent, so test the classes too.
        return _Planner(error, skip_code=False).dump(error)


def _dump_simple(error: BaseException) -> bytes | None:
    """Pickle an exception with the C pickler; return None if it needs a _Planner."""
    cls = type(error)
    if (
        cls.__module__ == "zray.errors"
        or isinstance(error, BaseExceptionGroup)
        or _has_custom_pickling(cls)
    ):
        return None
    args, members, attributes = fields_of(error)
    values = (*args, *members.values(), *attributes.values())
    file = io.BytesIO()
    pickler = _FieldPickler(file)
    collected = contained_refs.start()
    try:
        blank(cls, ())
        pickler.dump(_Reduced((_filled, (cls, args, members, attributes))))
        if pickler.definitions.is_shared_with(pickler):
            return None
        if not _ATOMS.issuperset(map(type, values)):
            pickle.loads(file.getvalue())  # The same round-trip test as the planner's.
    except Exception:
        return None  # The planner finds the field or class at fault.
    finally:
        refs = contained_refs.stop(collected)
    return None if refs else file.getvalue()


_OF_MODULES = frozenset((sentinel, *type_statements.KINDS))
"""The types whose instances pickle looks up by name, which may fail in the receiver."""


class _FieldPickler(pickle.Pickler):
    """Pickles in C, with class definitions inline. Raises if a value needs a _Planner."""

    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file, 5)
        self.definitions = class_cache.Definitions()

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        if isinstance(value, (type, FunctionType)):
            if is_by_reference(value):
                return NotImplemented
            if isinstance(value, type):
                return self.definitions.reduce(value, inline=True)
        elif isinstance(value, BaseException) or cls in custom_reducers or cls in _OF_MODULES:
            raise NotCacheableError
        elif getattr(value, "__module__", None) != "__main__" or not _has_custom_pickling(cls):
            return NotImplemented  # A custom reduction could be a name in __main__.
        raise NotCacheableError


class _Reduced:
    """An object that pickles as the given result of __reduce__()."""

    __slots__ = ("_reduced",)

    def __init__(self, reduced: tuple[Any, ...]) -> None:
        self._reduced = reduced

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


def _filled(cls: type[Any], *fields: Any) -> Any:
    error = blank(cls, ())
    fill(error, Fields(*fields))
    return error


class _Planner:
    """Decides, once for each exception in a pickle, how that exception is reduced.

    Args:
        top: the outermost exception, whose cause and context are pickled separately.
        skip_code: round trips do not test classes and functions, which is ten times as fast.
    """

    def __init__(self, top: BaseException, *, skip_code: bool) -> None:
        self._top = top
        self._skip_code = skip_code
        self._links = 0
        self._reductions: dict[int, tuple[BaseException, Any]] = {}

    def dump(self, value: Any, tokens: list[int] | None = None) -> bytes:
        """Pickle a value that may contain exceptions.

        Args:
            tokens: if given, classes and functions are replaced by tokens, which are appended here.
        """
        file = io.BytesIO()
        pickler = _pickler_class()(file, self, tokens)
        collected = contained_refs.start()
        try:
            pickler.dump(value)
        finally:
            refs = contained_refs.stop(collected)
        if refs:
            raise SerializationError("it holds ObjectRefs, which an error cannot keep alive")
        return file.getvalue()

    def _round_trip(self, value: Any) -> Any:
        """Return the value as a reader would get it, or raise the error that a reader would."""
        tokens: list[int] = []
        try:
            return pickle.loads(self.dump(value, tokens if self._skip_code else None))
        finally:
            for token in tokens:
                del _code_by_token[token]

    def reduce(self, error: BaseException) -> Any:
        """Return the reduction of an exception, or NotImplemented if its own is good enough."""
        known = self._reductions.get(id(error))
        if known is None:
            # A placeholder, in case the exception refers to itself.
            bare = (blank, (type(error), new_arguments(error)))
            self._reductions[id(error)] = (error, bare)
            known = self._reductions[id(error)] = (error, self._plan(error))
        return known[1]

    def _plan(self, error: BaseException) -> Any:
        cls = type(error)
        if cls.__module__ == "zray.errors":
            return NotImplemented  # zray's errors are already rebuilt from their fields.
        if _has_custom_pickling(cls) and self._is_faithful(error):
            return NotImplemented
        omitted: list[str] = []
        args, members, attributes = fields_of(error)
        fields = Fields(
            tuple(
                _placeholder(each) if self._is_omitted(f"args[{index}]", each, omitted) else each
                for index, each in enumerate(args)
            ),
            self._sendable_fields(members, omitted),
            self._sendable_fields(attributes, omitted),
        )
        cls = self._sendable_class(error, omitted)
        origin = None
        if error is not self._top and self._links < _LINKS_MAX:
            self._links += 1
            origin = (error.__cause__, error.__context__, error.__suppress_context__)
        elif error is not self._top and (
            error.__cause__ is not None or error.__context__ is not None
        ):
            knobs.reached("_LINKS_MAX")
            omitted.append("its cause, because the chain is too long")
        if omitted:
            notes = [*fields.attributes.get("__notes__", ()), _note(error, omitted)]
            fields.attributes["__notes__"] = notes
        return blank, (cls, new_arguments(error)), (fields, origin), None, None, _fill

    def _sendable_fields(self, fields: dict[str, Any], omitted: list[str]) -> dict[str, Any]:
        return {
            name: value
            for name, value in fields.items()
            if not self._is_omitted(name, value, omitted)
        }

    def _is_omitted(self, name: str, value: Any, omitted: list[str]) -> bool:
        """Test a field. If it cannot be sent, add it to `omitted` and return True."""
        if type(value) in _ATOMS or isinstance(value, BaseException):
            return False
        try:
            self._round_trip(value)
        except Exception as error:
            from .inspect import culprits

            path = (culprits(value, name) or [name])[0]
            label = name if path == name else f"{name}, because of {path}"
            omitted.append(f"{label} ({type(error).__name__}: {error})")
            return True
        return False

    def _sendable_class(self, error: BaseException, omitted: list[str]) -> type[BaseException]:
        """Return the exception's class, or its nearest base that can be sent and instantiated."""
        reason = ""
        for cls in type(error).__mro__:
            try:
                blank(cls, new_arguments(error))  # Some extension types refuse this.
                if not self._skip_code:
                    self.dump(cls)
            except Exception as refusal:
                reason = reason or f"its class ({type(refusal).__name__}: {refusal})"
            else:
                break
        else:
            cls = BaseException
        if reason:
            omitted.append(reason)
        return cls

    def _is_faithful(self, error: BaseException) -> bool:
        """Return whether the exception's own __reduce__ reproduces it.

        Some implementations drop the message or return another type. The message from a registered
        serializer is accepted as intended.
        """
        planned = self._reductions[id(error)]
        self._reductions[id(error)] = (error, NotImplemented)
        try:
            copy = self._round_trip(error)
            is_equivalent = type(error) in custom_reducers or str(copy) == str(error)
            return type(copy) is type(error) and is_equivalent
        except Exception:
            return False
        finally:
            self._reductions[id(error)] = planned


@lru_cache(maxsize=1)
def _pickler_class() -> Any:
    base: Any = by_value_pickler()

    class ExceptionPickler(base):  # type: ignore[misc]
        """The by-value pickler, which lets the planner reduce exceptions."""

        def __init__(self, file: io.BytesIO, planner: _Planner, tokens: list[int] | None) -> None:
            super().__init__(file, protocol=5)
            self._planner = planner
            self._tokens = tokens

        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, BaseException):
                return self._planner.reduce(value)
            if (
                self._tokens is not None
                and isinstance(value, (type, FunctionType))
                and value is not _borrow
            ):
                token = next(_tokens)
                _code_by_token[token] = value
                self._tokens.append(token)
                return _borrow, (token,)
            return super().reducer_override(value)

    return ExceptionPickler


def _has_custom_pickling(cls: type[Any]) -> bool:
    """Return whether a class customizes how its instances are pickled."""
    return (
        cls in custom_reducers
        or cls in copyreg.dispatch_table
        or any(
            not _PICKLE_HOOKS.isdisjoint(vars(base))
            for base in cls.__mro__
            if base.__module__ != "builtins"
        )
    )


def _placeholder(value: Any) -> str:
    """Return a placeholder for an omitted item of args, so that the others keep their positions."""
    return f"<{type(value).__qualname__} that can't be sent>"


def _note(error: BaseException, omitted: list[str]) -> str:
    return f"Parts of this {type(error).__name__} could not be sent: {'; '.join(omitted)}"


def _borrow(token: int) -> Any:
    return _code_by_token[token]


def _fill(error: Any, state: tuple[Fields, Any]) -> None:
    fields, origin = state
    fill(error, fields)
    if origin is not None:
        link(error, *origin)
