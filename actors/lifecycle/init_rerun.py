"""Runs __init__ again after an upgrade, so that it creates the actor's tasks, threads and sockets.

rerun_on_state() runs it on the restored instance, ignores its assignments to saved attributes, and
compares their checksums before and after. A difference fails the upgrade. If the old __init__ fails
that check too, the rollback uses rerun_on_blank(), which loads the state only afterwards. So
does a new class that has moved its work to __zray_start__.
"""

import asyncio
import contextlib
import inspect
import sys
import threading
import types
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Generator, Iterable
from datetime import date
from enum import Enum
from typing import Any

from xxhash import xxh3_128_intdigest

from zray import errors
from zray.interrupts.reentrancy import calls_user_code
from zray.serialization import arrays
from zray.serialization.blob import PLAIN
from zray.serialization.containers import IMMUTABLE
from zray.serialization.exception_fields import one_line
from zray.serialization.module_sources import is_users_class
from zray.serialization.reducers import by_value_pickler, dump_by_value
from zray.serialization.start_hook import UNSET, attributes_of, set_attributes

from ..method_warnings import warn_once
from ..methods.background_work import Work, owned_by, run_in_steps, variables_of
from ..methods.references import reachable
from ..methods.resources import PRIMITIVES, QUEUES, SavedPrimitive, is_resource

_HOLD_S = 0.25
"""The time for which a new thread waits for the end of __init__, which may be waiting for it."""
_ADVICE = "Create the actor's tasks, threads, pools and sockets in __zray_start__, not in __init__"
Started = Callable[[], Collection[Work]]
"""Returns the running tasks and threads that __init__ has started."""


@calls_user_code
async def rerun_on_state(value: Any, init: Callable[[], Any], started: Started) -> None:
    """Run __init__ on a restored instance, and raise UserError if it changes the state."""
    guard = _Guard(value)
    before = guard.checksums(guard.saved)
    with _holding_threads(started, guard.on_thread_released) as has_returned:
        with guard.installed():
            await run_in_steps(init, guard.step)
        has_returned.set()
        # The background work may have run meanwhile, and may change the attributes that it uses.
        work = {*started()}
        held = _held_by(work, value)
        for name, each in guard.saved.items():
            users = guard.users[name]
            if users <= work and (users or id(each) in held):
                del before[name]
        guard.verify(before)
        if reason := _Loader(value, held).load(guard.saved, guard.ignored):
            raise errors.UserError(reason)
    for name, key in guard.undone.items():
        warn_once(
            f"the upgrade of {type(value).__name__} keeps the saved {key!r} of its attribute"
            f" {name!r}, which __init__ has assigned again. To renew it, use __zray_start__"
        )


@calls_user_code
async def rerun_on_blank(
    value: Any, init: Callable[[], Any], started: Started, refusal: Exception | None = None
) -> None:
    """Run __init__ without the saved attributes, as at the actor's creation, and put them back.

    Args:
        refusal: raised if __init__ creates a resource or starts work.
    """
    saved = attributes_of(value)
    set_attributes(value, dict.fromkeys(saved, UNSET))
    with _holding_threads(started) as has_returned:
        if inspect.iscoroutine(result := init()):
            await result
        has_returned.set()
        fresh = attributes_of(value)
        if refusal is not None and (
            any(map(is_resource, fresh.values())) or owned_by(value, started(), is_shared=False)
        ):
            raise refusal
        saved = {name: each for name, each in saved.items() if not is_resource(fresh.get(name))}
        set_attributes(value, saved)
        if reason := _Loader(value, _held_by(started(), value)).load(saved, fresh):
            print(f"zray: {reason}", file=sys.stderr)  # A rollback cannot refuse.


class _Guard:
    """Watches the accesses to the saved attributes of an instance while its __init__ runs."""

    def __init__(self, value: Any) -> None:
        self._value, self._init = value, _caller()
        self._is_in_step = False
        self._read: dict[str, int] = {}
        """The checksum of each attribute that __init__ has read, from before its current step."""
        self._entries: dict[str, dict[Any, Any]] = {}
        """A shallow copy of each of those attributes, from the same time."""
        self._has_threads = False
        self.saved = attributes_of(value)
        self.ignored: dict[str, Any] = {}
        """The values that __init__ has assigned to saved attributes."""
        self.undone: dict[str, Any] = {}
        """The first entry of each attribute whose assignment was undone."""
        self.users = defaultdict[str, set[Work]](set)
        """The other tasks and threads that have used each attribute."""

    def checksums(self, names: Iterable[str]) -> dict[str, int]:
        was_in_step, self._is_in_step = self._is_in_step, False
        attributes = attributes_of(self._value)
        checksums = {name: _checksum(attributes.get(name), self._value) for name in names}
        self._is_in_step = was_in_step
        return checksums

    def on_thread_released(self) -> None:
        self._has_threads = True

    def _watch(self, names: list[str]) -> None:
        self._read |= self.checksums(names)
        self._entries |= {name: {**_entries_of(self.saved[name])} for name in names}

    def _undo_assignments(self) -> None:
        """Treat a scalar that has replaced a saved entry like an assignment to an attribute."""
        for name, before in self._entries.items():
            entries = _entries_of(self.saved[name])
            for key, old in before.items():
                new = entries.get(key, old)
                is_scalar = type(new) in PLAIN or isinstance(new, date)
                if is_scalar and new is not old and (type(new), new) != (type(old), old):
                    if self._has_threads:  # The change may be theirs.
                        return
                    entries[key] = old
                    self.undone.setdefault(name, key)

    def verify(self, before: dict[str, int]) -> None:
        for name, checksum in self.checksums(before).items():
            if checksum != before[name] and not is_resource(self.saved[name]):
                raise _changed(name)

    @contextlib.contextmanager
    def step(self) -> Generator[None]:
        """Verify the code between two awaits of __init__, during which no other task runs."""
        self._watch([*self._read])
        self._is_in_step = True
        try:
            yield
        finally:
            self._is_in_step = False
        self._undo_assignments()
        self.verify(self._read)

    @contextlib.contextmanager
    def installed(self) -> Generator[None]:
        value = self._value
        cls: Any = type(value)

        def is_from_init(target: Any, name: str) -> bool:
            if target is not value or name not in self.saved:
                return False
            if (caller := _caller()) is not self._init:
                self.users[name].add(caller)
            return caller is self._init and self._is_in_step

        def read(target: Any, name: str) -> Any:
            if is_from_init(target, name):
                is_full = type(saved := self.saved[name]) in QUEUES and saved.full()
                if is_full and "put" in sys._getframe(1).f_code.co_names:
                    raise _changed(name)  # A put() would block for ever, before any check.
                if name not in self._read:
                    self._watch([name])
            return cls.__getattribute__(target, name)

        def assign(target: Any, name: str, new: Any) -> None:
            if is_from_init(target, name):
                self.ignored[name] = new
            else:
                cls.__setattr__(target, name, new)

        names = {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__slots__": ()}
        hooks = {"__getattribute__": read, "__setattr__": assign}
        object.__setattr__(value, "__class__", type(cls)(cls.__name__, (cls,), names | hooks))
        try:
            yield
        except errors.ZrayError:
            raise
        except Exception as error:
            raise errors.UserError(
                f"__init__ has raised {one_line(error)} on the saved state. {_ADVICE}"
            ) from error
        finally:
            object.__setattr__(value, "__class__", cls)


def _entries_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, dict):
        return value
    return getattr(value, "__dict__", {}) if _is_record(value) else {}


def _changed(name: str) -> errors.UserError:
    return errors.UserError(
        f"running __init__ again would change the saved attribute {name!r}. {_ADVICE}"
    )


def _caller() -> Work:
    loop = asyncio._get_running_loop()
    return (asyncio.current_task(loop) if loop else None) or threading.current_thread()


def _checksum(attribute: Any, instance: Any) -> int:
    """Return a hash of an attribute's pickle, which is valid only in this process."""
    base: Any = by_value_pickler()

    class Pickler(base):  # type: ignore[misc]
        def persistent_id(self, value: Any) -> Any:
            if type(value) is str:  # A pickle records whether equal strings are one object.
                return sys.intern(value)
            if type(value) is types.FunctionType:
                return value.__qualname__
            return id(value) if value is instance or isinstance(value, type) else None

    saved = SavedPrimitive(attribute) if type(attribute) in PRIMITIVES else attribute
    try:
        return xxh3_128_intdigest(dump_by_value(saved, pickler=Pickler))
    except Exception:  # Such a value comes from __setstate__ or __init__, not from the state.
        return id(attribute)


@contextlib.contextmanager
def _holding_threads(
    started: Started, on_release: Callable[[], None] = lambda: None
) -> Generator[threading.Event]:
    """Hold new threads at their first call, and end the new work after an error.

    The caller sets the event when __init__ has returned.
    """
    has_returned, is_over, earlier = threading.Event(), threading.Event(), threading.getprofile()
    stopped = list[Work]()

    def hold(*_event: object) -> None:
        sys.setprofile(earlier)
        thread = threading.current_thread()
        if not thread.name.startswith("zray-"):
            if has_returned.wait(_HOLD_S):
                is_over.wait()
            on_release()
        if thread in stopped:
            raise SystemExit

    threading.setprofile(hold)
    try:
        yield has_returned
    except BaseException:
        stopped += started()
        for each in stopped:
            if isinstance(each, asyncio.Task):
                each.cancel()
        raise
    finally:
        if threading.getprofile() is hold:  # The actors of a shared worker may overlap here.
            threading.setprofile(earlier)
        has_returned.set()
        is_over.set()


def _held_by(work: Iterable[Work], value: Any) -> dict[int, Any]:
    """Return the objects that work has got directly, and not through the instance."""
    return reachable((each for one in work for each in variables_of(one, type(value))), type(value))


class _Loader:
    """Moves saved data into those objects of __init__ that the background work holds.

    The work and the instance would otherwise each use a queue or a dict of their own.
    """

    def __init__(self, value: Any, held: dict[int, Any]) -> None:
        self._value, self._held = value, held
        self._merged: dict[int, Any] = {id(value): value}
        """The object that stands for each saved one, by the id of that."""
        self._moved: dict[int, Any] = {}
        self._failure = ""

    def load(self, saved: dict[str, Any], fresh: dict[str, Any]) -> str:
        """Move the data, and return why the work lacks some of it, or ""."""
        for name in saved.keys() & fresh.keys():
            if not self._held.keys().isdisjoint(reachable([fresh[name]], type(self._value))):
                self._merge(saved[name], fresh[name])
        moved = {k: self._merged[id(v)] for k, v in saved.items() if id(v) in self._moved}
        set_attributes(self._value, moved)
        return self._failure

    def _merge(self, old: Any, new: Any) -> Any:
        value, held, merged, merge = self._value, self._held, self._merged, self._merge
        if id(old) in merged or id(old) in held or old is new or type(old) is not type(new):
            return merged.get(id(old), old)
        merged[id(old)] = old
        if isinstance(old, dict):
            for key in old.keys() & new.keys():
                old[key] = merge(old[key], new[key])
        elif isinstance(old, list):
            old[: len(new)] = [*map(merge, old, new)]
        elif type(old) in IMMUTABLE:
            return self._merge_immutable(old, new)
        elif _is_record(old):
            parts = attributes_of(new)
            set_attributes(old, {k: merge(v, parts.get(k)) for k, v in attributes_of(old).items()})
        if held.pop(id(new), None) is None:
            return old
        if _fill(new, old):
            merged[id(old)] = new
            self._moved[id(old)] = old
        elif _checksum(new, value) != _checksum(old, value):
            self._failure = (
                f"the background work of {type(value).__name__} has got a new"
                f" {type(new).__name__} from __init__, and not the saved one. {_ADVICE}"
            )
        return merged[id(old)]

    def _merge_immutable(self, old: Any, new: Any) -> Any:
        """Return a copy of a tuple or a frozendict with merged members. A set has no positions."""
        if type(old) is frozenset:
            return old
        keys = [*old] if type(old) is frozendict else range(len(old))
        fresh = new if type(new) is frozendict else dict(enumerate(new))
        members = {key: self._merge(old[key], fresh.get(key)) for key in keys}
        if any(members[key] is not old[key] for key in keys):
            self._merged[id(old)] = type(old)(members.values() if type(old) is tuple else members)
            self._moved[id(old)] = old
        return self._merged[id(old)]


def _is_record(value: Any) -> bool:
    is_code = isinstance(value, type | Enum)
    return not is_code and (is_users_class(type(value)) or type(value) is types.SimpleNamespace)


def _fill(new: Any, old: Any) -> bool:
    """Give an object the content of another of its type. Return False if that is impossible."""
    if type(new) in PRIMITIVES:
        SavedPrimitive(old).load_into(new)
    elif isinstance(new, dict | set):
        new.clear()
        new.update(old)
    elif isinstance(new, list | deque | bytearray):
        new.clear()
        new.extend(old)
    elif type(new) is arrays.array_type and new.flags.writeable:
        if (new.shape, new.dtype) != (old.shape, old.dtype):
            return False
        new[...] = old
    elif _is_record(new) and not isinstance(new, tuple):
        set_attributes(new, dict.fromkeys(attributes_of(new), UNSET) | attributes_of(old))
    else:
        return False
    return True
