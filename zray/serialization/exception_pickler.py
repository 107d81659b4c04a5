"""An exception to bytes, with all of it that can travel.

What    Pickles a user's exception by its fields, those inside it as well (a group's, a cause's, in
        a list), so that it needs no __init__ that accepts its args. What of it can't be pickled, or
        not be read back, stays behind, and a note of the exception says what and why. One that
        holds plain data takes a tenth of the time.
Never   gives up an exception for one of its fields, or runs its __init__.
"""

from __future__ import annotations

import copyreg
import io
import itertools
import pickle
from functools import lru_cache
from types import FunctionType
from typing import Any

from zray._exception_fields import Fields, blank, fields_of, fill, link, new_arguments
from zray.errors import SerializationError

from . import class_cache, contained_refs
from .reducers import by_value_pickler, custom_reducers
from .snapshots import NotCacheableError, is_by_reference

_ATOMS = frozenset((int, str, float, bool, bytes, type(None)))
_PLAIN = frozenset((ValueError, TypeError, KeyError, IndexError, RuntimeError, ZeroDivisionError))
_LINKS_MAX = 16
"""Causes and contexts of exceptions inside an exception: a loop that retries makes long chains."""
_OWN_WAYS = frozenset(("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"))
_lent: dict[int, Any] = {}
"""Classes and functions in pickles that are read back at once, here: they need not be made anew."""
_tokens = itertools.count()


def dump_exception(error: BaseException) -> bytes:
    """Pickle an exception, without what it came from.

    Raises whatever pickle raises where no class of it can be sent either.
    """
    if type(error) in _PLAIN and not vars(error) and _ATOMS.issuperset(map(type, error.args)):
        return pickle.dumps(error, 5)  # The commonest, in a third of the time.
    simple = _dump_simple(error)
    if simple is not None:
        return simple
    try:
        return _Plans(error, lends=True).dump(error)
    except Exception:
        # A field's class can't be sent, or its own: now they are looked at as well.
        return _Plans(error, lends=False).dump(error)


def _dump_simple(error: BaseException) -> bytes | None:
    """Pickle an exception with the C pickler; return None if it needs the plans."""
    cls = type(error)
    if (
        cls.__module__ == "zray.errors"
        or isinstance(error, BaseExceptionGroup)
        or _has_own_way(cls)
    ):
        return None
    args, members, attributes = fields_of(error)
    held = (*args, *members.values(), *attributes.values())
    file = io.BytesIO()
    pickler = _FieldPickler(file)
    collected = contained_refs.start()
    try:
        blank(cls, ())
        pickler.dump(_Reduced((_filled, (cls, args, members, attributes))))
        if pickler.definitions.is_shared_with(pickler):
            return None
        if not _ATOMS.issuperset(map(type, held)):
            pickle.loads(file.getvalue())  # The plans, too, read each field back.
    except Exception:
        return None  # The plans find out which field or class is at fault.
    finally:
        refs = contained_refs.stop(collected)
    return None if refs else file.getvalue()


class _FieldPickler(pickle.Pickler):
    """Pickles in C, with class definitions inline. Raises if a value needs the plans."""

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
        elif isinstance(value, BaseException) or cls in custom_reducers:
            raise NotCacheableError
        elif getattr(value, "__module__", None) != "__main__" or not _has_own_way(cls):
            return NotImplemented  # A reduction of its own could be a name in __main__.
        raise NotCacheableError


class _Reduced:
    """Pickled as if it had been reduced to this.

    Args:
        reduced: what __reduce__() returns.
    """

    __slots__ = ("_reduced",)

    def __init__(self, reduced: tuple[Any, ...]) -> None:
        self._reduced = reduced

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduced


def _filled(cls: type[Any], *fields: Any) -> Any:
    error = blank(cls, ())
    fill(error, Fields(*fields))
    return error


class _Plans:
    """How each of the exceptions in one pickle is reduced; each is looked at once.

    Args:
        top: the exception whose cause and context travel apart.
        lends: whether trials take classes and functions for granted, which is ten times as fast.
    """

    def __init__(self, top: BaseException, *, lends: bool) -> None:
        self._top = top
        self._lends = lends
        self._links = 0
        self._made: dict[int, tuple[BaseException, Any]] = {}

    def dump(self, value: Any, borrowed: list[int] | None = None) -> bytes:
        """Pickle a value in which there may be exceptions.

        Args:
            value: what to pickle.
            borrowed: lend classes and functions, and add their tokens here.
        """
        file = io.BytesIO()
        pickler = _pickler_class()(file, self, borrowed)
        collected = contained_refs.start()
        try:
            pickler.dump(value)
        finally:
            refs = contained_refs.stop(collected)
        if refs:
            raise SerializationError("it holds ObjectRefs, and nothing keeps those of an error")
        return file.getvalue()

    def _there_and_back(self, value: Any) -> Any:
        """Return what a reader would get. Raises what it would meet."""
        borrowed: list[int] = []
        try:
            return pickle.loads(self.dump(value, borrowed if self._lends else None))
        finally:
            for token in borrowed:
                del _lent[token]

    def reduce(self, error: BaseException) -> Any:
        """Return what __reduce__ would, or NotImplemented where the exception's own is right."""
        known = self._made.get(id(error))
        if known is None:
            # For those that refer to themselves, while they are looked at.
            bare = (blank, (type(error), new_arguments(error)))
            self._made[id(error)] = (error, bare)
            known = self._made[id(error)] = (error, self._plan(error))
        return known[1]

    def _plan(self, error: BaseException) -> Any:
        cls = type(error)
        if cls.__module__ == "zray.errors":
            return NotImplemented  # Ours are rebuilt from their fields anyway.
        if _has_own_way(cls) and self._is_faithful(error):
            return NotImplemented
        lost: list[str] = []
        args, members, attributes = fields_of(error)
        fields = Fields(
            tuple(
                _name(each) if self._is_lost(f"args[{index}]", each, lost) else each
                for index, each in enumerate(args)
            ),
            self._kept(members, lost),
            self._kept(attributes, lost),
        )
        cls = self._sendable_class(error, lost)
        if lost:
            notes = [*fields.attributes.get("__notes__", ()), _note(error, lost)]
            fields.attributes["__notes__"] = notes
        origin = None
        if error is not self._top and self._links < _LINKS_MAX:
            self._links += 1
            origin = (error.__cause__, error.__context__, error.__suppress_context__)
        return blank, (cls, new_arguments(error)), (fields, origin), None, None, _fill

    def _kept(self, fields: dict[str, Any], lost: list[str]) -> dict[str, Any]:
        return {
            name: value for name, value in fields.items() if not self._is_lost(name, value, lost)
        }

    def _is_lost(self, name: str, value: Any, lost: list[str]) -> bool:
        """Try a field out; what can't travel is added to `lost`."""
        if type(value) in _ATOMS or isinstance(value, BaseException):
            return False
        try:
            self._there_and_back(value)
        except Exception as error:
            from .inspect import culprits

            path = (culprits(value, name) or [name])[0]
            what = name if path == name else f"{name}, because of {path}"
            lost.append(f"{what} ({type(error).__name__}: {error})")
            return True
        return False

    def _sendable_class(self, error: BaseException, lost: list[str]) -> type[BaseException]:
        """Return the exception's class, or its nearest ancestor that can be sent and made."""
        reason = ""
        for cls in type(error).__mro__:
            try:
                blank(cls, new_arguments(error))  # Not all that are compiled allow it.
                if not self._lends:
                    self.dump(cls)
            except Exception as refusal:
                reason = reason or f"its class ({type(refusal).__name__}: {refusal})"
            else:
                break
        else:
            cls = BaseException
        if reason:
            lost.append(reason)
        return cls

    def _is_faithful(self, error: BaseException) -> bool:
        """Whether the exception's own __reduce__ brings it back as it is.

        Some only satisfy pickle: they drop the message, or return something else. But what a
        registered serializer returns is meant.
        """
        made = self._made[id(error)]
        self._made[id(error)] = (error, NotImplemented)
        try:
            again = self._there_and_back(error)
            is_meant = type(error) in custom_reducers or str(again) == str(error)
            return type(again) is type(error) and is_meant
        except Exception:
            return False
        finally:
            self._made[id(error)] = made


@lru_cache(maxsize=1)
def _pickler_class() -> Any:
    base: Any = by_value_pickler()

    class ExceptionPickler(base):  # type: ignore[misc]
        """The pickler by value, which asks the plans about exceptions."""

        def __init__(self, file: io.BytesIO, plans: _Plans, borrowed: list[int] | None) -> None:
            super().__init__(file, protocol=5)
            self._plans = plans
            self._borrowed = borrowed

        def reducer_override(self, value: Any) -> Any:
            if isinstance(value, BaseException):
                return self._plans.reduce(value)
            if (
                self._borrowed is not None
                and isinstance(value, (type, FunctionType))
                and value is not _borrow
            ):
                token = next(_tokens)
                _lent[token] = value
                self._borrowed.append(token)
                return _borrow, (token,)
            return super().reducer_override(value)

    return ExceptionPickler


def _has_own_way(cls: type[Any]) -> bool:
    """Whether somebody has said how instances of a class are pickled."""
    return (
        cls in custom_reducers
        or cls in copyreg.dispatch_table
        or any(
            not _OWN_WAYS.isdisjoint(vars(base))
            for base in cls.__mro__
            if base.__module__ != "builtins"
        )
    )


def _name(lost: Any) -> str:
    """Stand for what can't travel among the args, which are counted."""
    return f"<{type(lost).__qualname__} that can't be sent>"


def _note(error: BaseException, lost: list[str]) -> str:
    return f"Of this {type(error).__name__} there did not arrive: {'; '.join(lost)}"


def _borrow(token: int) -> Any:
    return _lent[token]


def _fill(error: Any, state: tuple[Fields, Any]) -> None:
    fields, origin = state
    fill(error, fields)
    if origin is not None:
        link(error, *origin)
