"""Gives each worker of a Pool or an Executor one copy of the script's globals, as a fork would.

The driver appends each global to a log when a call first uses it. One pickle memo spans the log, so
globals that share an object in the driver share it in the workers. A worker loads the entries that
it lacks, and never replaces a global. A call names the script's top-level functions and classes, as
pickle does, and its lambdas and closures run in the worker's globals too.

The driver keeps a digest of each global in the log. A submission that uses a global with another
digest raises UserError, because the workers would compute with the old value.

Each entry is an object in the store, and refers to the previous entry. A call carries only the last
one. Release 0.6 lacks the log, and worker_globals.py serves a cluster that still has that release.
"""

import contextlib
import inspect
import io
import pickle
import sys
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from zray import api, errors
from zray.client import global_state
from zray.interrupts.atomic import succeeds_on_retry
from zray.protocol import version
from zray.refs import ObjectRef
from zray.serialization import class_state, closures, contained_refs
from zray.serialization.blob import PLAIN
from zray.serialization.containers import IMMUTABLE
from zray.serialization.inspect import pickling_error
from zray.serialization.module_sources import is_users_class
from zray.serialization.pickler import Output
from zray.serialization.reducers import by_value_pickler, dump_by_value, install_library_reducers
from zray.serialization.snapshots import NotCacheableError, is_by_reference, is_immutable
from zray.util.global_digests import Digest, digest_of

SINCE = 8
"""The cluster version from which all workers can read the log."""
_CLASSES = 0
"""The id of the namespace for the classes that are no globals, such as nested ones."""
_CACHED_FUNCTION = type(lru_cache(len))
_ByValuePickler: Any = by_value_pickler()


class _Name(NamedTuple):
    """The name of a global. `namespace` is the id() of the driver's dict of globals."""

    namespace: int
    name: str


class _Entry(NamedTuple):
    """The globals that one submission has added to the log."""

    previous: ObjectRef[_Entry] | None
    data: bytes
    buffers: list[Any]
    refs: list[Any]
    with_refs: list[_Name]
    """The globals that keep an object or an actor alive."""
    closed: ObjectRef[None] | None
    """Resolves after the last call, so that a worker can release the globals in `with_refs`."""


class PackedCall:
    """A pickled function with its arguments, and the end of the log that it needs."""

    def __init__(self, data: bytes, buffers: list[Any], refs: list[Any]) -> None:
        self.data = data
        self.buffers = buffers
        self.refs = refs
        self.log_len = 0
        self.last_entry: ObjectRef[_Entry] | None = None


def changed_error(name: str) -> errors.UserError:
    """Return the error for a global that the driver has changed after the workers have got it."""
    return errors.UserError(
        f"the global {name!r} has changed since this Pool or Executor has sent it, and the workers"
        " keep their copies. Pass the value as an argument, as in functools.partial(function,"
        " value), or create a new Pool or Executor"
    )


# -- Pickling ------------------------------------------------------------------------------------


def _namespace(*_arguments: Any) -> None:
    """Stand for ReceivedGlobals.namespace() in a pickle. _Unpickler replaces this function."""


def _global(*_arguments: Any) -> None:
    """Stand for ReceivedGlobals.lookup() in a pickle. _Unpickler replaces this function."""


class _Namespace(NamedTuple):
    """Is unpickled as the worker's dict of globals. `module` has such keys as __name__."""

    key: int
    module: dict[str, Any]

    def __reduce__(self) -> tuple[Any, ...]:
        return _namespace, tuple(self)


class _Global(NamedTuple):
    """Is unpickled as the worker's copy of a global."""

    name: _Name

    def __reduce__(self) -> tuple[Any, ...]:
        return _global, tuple(self.name)


class _Pickler(_ByValuePickler):  # type: ignore[misc]
    """Pickles by-value functions so that they run in the worker's globals, and lists those."""

    def __init__(self, file: Any, **options: Any) -> None:
        install_library_reducers()
        super().__init__(file, **options)
        self.used: dict[_Name, Any] = {}
        self.classes: list[type] = []
        self.namespaces: dict[int, dict[str, Any]] = {}

    def includes(self, name: _Name) -> bool:
        """Return whether the pickle of a function has the value of a global that it uses."""
        return True

    def reducer_override(self, value: Any) -> Any:
        reduced = super().reducer_override(value)
        if type(reduced) is not tuple or len(reduced) < class_state.REDUCTION_LEN:
            return reduced
        if isinstance(value, type):
            self.classes.append(value)
        if type(value) is not FunctionType:
            return reduced
        make, (code, module, *arguments), state, *rest = reduced
        _attributes, slots = state[1] if callable(state[0]) else state
        self.namespaces[key := id(value.__globals__)] = value.__globals__
        variables, slots["__globals__"] = slots["__globals__"], {}
        for variable, each in variables.items():
            self.used[name := _Name(key, variable)] = each
            if self.includes(name):
                slots["__globals__"][variable] = each
        return make, (code, _Namespace(key, module), *arguments), state, *rest


class _LogPickler(_Pickler):
    """Writes all entries of one log. It leaves out the globals that earlier entries have."""

    def __init__(self, sent: dict[_Name, _Sent]) -> None:
        self.output = Output()
        super().__init__(self.output, protocol=5, buffer_callback=self.output.take_buffer)
        self._sent = sent

    def includes(self, name: _Name) -> bool:
        return name not in self._sent


class _CallPickler(_Pickler):
    """Pickles a call without any globals, and the script's top-level definitions by their names.

    Args:
        logged: the id() of each class in the log.
    """

    def __init__(self, file: Any, logged: set[int], **options: Any) -> None:
        super().__init__(file, protocol=5, **options)
        self._logged = logged
        self._records: set[type] = set()
        """The user's classes whose instances have needed no reducer."""
        self.attributes: list[tuple[dict[str, Any], dict[str, Any]]] = []
        """The __dict__ of each instance with a __getstate__, and a copy from before that call."""

    def includes(self, name: _Name) -> bool:
        return False

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        if kind in self._records and id(value) not in self.sentinels:
            return value.__reduce_ex__(5)  # The search for a reducer costs more than the pickle.
        if kind is MethodType and _is_found_by_name(value):
            return value.__reduce__()  # cloudpickle would send a copy of the method's function.
        if kind is FunctionType or kind is _CACHED_FUNCTION or issubclass(kind, type):
            if not is_by_reference(value) and (name := self._name_of(value)) is not None:
                self.used[name] = value
                return _global, tuple(name)
            if kind is FunctionType and not is_by_reference(value):
                with contextlib.suppress(NotCacheableError):
                    return self._reduce_with_template(value)
        elif type(kind.__getstate__) is FunctionType and kind.__dictoffset__:
            self.attributes.append((vars(value), {**vars(value)}))
        elif _is_record(kind) and kind not in self.dispatch_table:
            self._records.add(kind)
        return super().reducer_override(value)

    def _reduce_with_template(self, function: FunctionType) -> tuple[Any, ...]:
        """Name a function's code by its digest, which costs a tenth of pickling that code."""
        key = id(function.__globals__)
        namespace: Any = _Namespace(key, {})
        reduced = closures.reduce_function(function, namespace)
        self.namespaces[key] = function.__globals__
        if len(reduced) == class_state.REDUCTION_LEN:
            variables, *_others = reduced[2]
            self.used |= {_Name(key, name): each for name, each in variables.items()}
            variables.clear()
        return reduced

    def _name_of(self, value: Any) -> _Name | None:
        """Return the name under which the log has a function or a class, or None for a value."""
        is_class, qualname = isinstance(value, type), value.__qualname__
        own = {} if is_class else getattr(inspect.unwrap(value), "__globals__", {})
        for namespace in own, getattr(sys.modules.get(value.__module__), "__dict__", {}):
            if namespace.get(qualname) is value:
                self.namespaces[id(namespace)] = namespace
                return _Name(id(namespace), qualname)
        # A program may create a local class for each call, and those would fill the log.
        is_lasting = value.__module__ == "__main__" and "<" not in qualname
        if is_class and (is_lasting or id(value) in self._logged):
            return _Name(_CLASSES, f"{qualname} at {id(value):#x}")
        return None


def _is_record(kind: Any) -> bool:
    """Return whether a class is the user's own, and extends no enum, tensor or container."""
    return kind.__new__ is object.__new__ and is_users_class(kind)


def _is_top_level(function: Any) -> bool:
    """Return whether a value is a by-value function that is a global under its own name."""
    is_by_value = type(function) is FunctionType and not is_by_reference(function)
    return is_by_value and function.__globals__.get(function.__qualname__) is function


def _is_found_by_name(method: MethodType) -> bool:
    """Return whether a method has by-value code, which getattr() finds on its instance."""
    function = method.__func__
    is_by_value = type(function) is FunctionType and not is_by_reference(function)
    return is_by_value and getattr(method.__self__, function.__name__, None) == method


@contextlib.contextmanager
def _typed_errors(value: Any, parts: dict[str, Any], subject: str) -> Generator[None]:
    """Turn an error from pickling `value` into a SerializationError that names the member."""
    try:
        yield
    except errors.ZrayError:
        raise
    except Exception as error:
        refs = contained_refs.start()
        try:
            if succeeds_on_retry(partial(dump_by_value, value)):
                raise  # An asynchronous exception, such as the program's own timeout.
        finally:
            contained_refs.stop(refs)
        raise pickling_error(parts, subject, error) from error


def _dump(pickler: Any, value: Any) -> list[Any]:
    """Pickle a value, and return the references that must stay alive until it is loaded."""
    refs = contained_refs.start()
    try:
        pickler.dump(value)
    finally:
        contained_refs.stop(refs)
    return refs


def _take(output: Output) -> tuple[bytes, list[Any]]:
    """Return the pickle and the buffers that an Output has collected, and empty the Output."""
    data, buffers = b"".join(output.parts), output.buffers
    output.parts.clear()
    output.buffers = []
    return data, [
        pickle.PickleBuffer(each if isinstance(each, memoryview) else each.to_host())
        for each in buffers
    ]


def _is_mutable(value: Any) -> bool:
    if isinstance(value, type | FunctionType | ModuleType):
        return not is_by_reference(value)
    return not (type(value) in (*PLAIN, *IMMUTABLE, CodeType) or is_immutable(value))


_DISCARD = {"file": SimpleNamespace(write=id), "buffer_callback": lambda _buffer: False}
"""The arguments for a pickler whose output nobody reads."""


# -- The driver ----------------------------------------------------------------------------------


class _Sent(NamedTuple):
    """A global in the log."""

    value: Any
    digest: Digest


class SentGlobals:
    """The driver's side of the log of one Pool or Executor. Any thread may use it."""

    def __init__(self) -> None:
        self.is_enabled = version.in_use() >= SINCE
        self._lock = threading.RLock()
        self._closed: ObjectRef[None] | None = None
        self._reset()

    def _reset(self) -> None:
        self._sent: dict[_Name, _Sent] = {}
        self._pickler = _LogPickler(self._sent)
        self._log: list[ObjectRef[_Entry]] = []
        self.classes: set[int] = set()
        """The id() of each class in the log."""

    def send(
        self, used: dict[_Name, Any], namespaces: dict[int, dict[str, Any]], checked: set[_Name]
    ) -> None:
        """Append the globals of a call that the log lacks, and check those that it has.

        Args:
            namespaces: the dicts that have those globals, by their id().
            checked: the globals to skip. The method adds those that pass the check.

        Raises:
            UserError: the driver has changed a global that the log has.
            SerializationError: a new global cannot be pickled.
        """
        with self._lock:
            self._pickler.namespaces |= namespaces  # This keeps their ids in use.
            pending, passed, fresh = used, set[_Name](), set[_Name]()
            while pending := {
                k: v for k, v in pending.items() if not (k in checked or k in passed)
            }:
                if new := {name: each for name, each in pending.items() if name not in self._sent}:
                    fresh |= self._append(new)
                uses: list[tuple[dict[str, Any], str]] = []
                for name, value in pending.items():
                    sent = self._sent[name].digest
                    digest = sent if name in fresh else digest_of(value)
                    if digest.hash != sent.hash:
                        raise changed_error(name.name)
                    uses += digest.uses
                    self._pickler.namespaces |= digest.namespaces
                passed.update(pending)
                pending = {_Name(id(variables), name): variables[name] for variables, name in uses}
            checked |= passed

    def _append(self, new: dict[_Name, Any]) -> set[_Name]:
        """Write one entry with these globals and with the new ones that they use. Return all."""
        pickler = self._pickler
        memo = pickler.memo.copy()
        earlier = {*self._sent}
        log_len = len(self._log)
        try:
            with _typed_errors(new, {k.name: v for k, v in new.items()}, "a global of the call"):
                self._check_shared(new, memo)
                refs = _dump(pickler, [*new.items()])
            _dump(pickler, [*pickler.classes])
            # Pickling may fill caches in a value, so its digest follows the pickle.
            added = {k: v for k, v in (pickler.used | new).items() if k not in earlier}
            self._sent |= {name: _Sent(each, digest_of(each)) for name, each in added.items()}
            with_refs = [name for name in added if self._sent[name].digest.has_refs]
            closed = self._closed_ref() if refs else None
            previous = self._log[-1] if self._log else None
            entry = _Entry(previous, *_take(pickler.output), refs, with_refs, closed)
            self._log.append(api.put(entry))
            self.classes.update(map(id, pickler.classes))
            return {*added}
        except BaseException:
            # A later entry must not refer to an object that no worker has.
            pickler.memo = memo
            del self._log[log_len:]
            for name in self._sent.keys() - earlier:
                del self._sent[name]
            raise
        finally:
            _take(pickler.output)
            pickler.used, pickler.classes = {}, []

    def _check_shared(self, new: dict[_Name, Any], memo: dict[int, Any]) -> None:
        """Raise UserError if the memo may give the new globals an outdated copy of an object."""
        for name, sent in self._sent.items():
            if digest_of(sent.value).hash != sent.digest.hash:
                scanner = _Pickler(**_DISCARD, protocol=5)
                _dump(scanner, new)
                if any(_is_mutable(memo[key][1]) for key in scanner.memo.copy().keys() & memo):
                    raise changed_error(name.name)
                return

    def _closed_ref(self) -> ObjectRef[None]:
        if self._closed is None:
            runtime = global_state.runtime()
            with runtime.lock:
                self._closed = ObjectRef(runtime, runtime.session.tasks.take_numbers())
        return self._closed

    def stamp(self, call: PackedCall) -> None:
        """Give a call the present end of the log."""
        with self._lock:
            call.log_len = len(self._log)
            call.last_entry = self._log[-1] if self._log else None

    def close(self) -> None:
        """Release the globals, here and in the workers. No call may be running."""
        with self._lock:
            closed, self._closed = self._closed, None
            self._reset()
        if closed is not None:
            runtime = closed.client
            assert isinstance(closed.key, int)
            with contextlib.suppress(errors.ZrayError):  # The session has ended.
                runtime.connection.check_usable()
                with runtime.lock:
                    runtime.session.references.arrived(closed.key, pickle.dumps(None, 5))
                    runtime.session.after_arrival()
                runtime.sender.flush()


class Submission:
    """The calls of one map() or submit(). It checks each of their globals once.

    The constructor and add() run in the submitting thread, so the workers get the globals as they
    are at that moment. pack() runs later, when a worker is free.

    Raises:
        UserError: the function uses a global that the driver has changed.
    """

    def __init__(self, sent: SentGlobals, function: Any) -> None:
        self._sent = sent
        self._checked: set[_Name] = set()
        self._shared: dict[int, PackedCall] = {}
        """The results of pack_shared(), by the id() of the function."""
        self.has_code = False
        """Whether the calls have by-value code. Other calls need no pack()."""
        if sent.is_enabled and _is_top_level(function):
            self._add_by_name(function)
        else:
            self.add([function])

    def _add_by_name(self, function: FunctionType) -> None:
        """Send and pack a top-level function without a _CallPickler, which is slow to run twice."""
        namespace, self.has_code = function.__globals__, True
        name = _Name(id(namespace), function.__qualname__)
        with self._deferred_errors():
            self._sent.send({name: function}, {id(namespace): namespace}, self._checked)
            call = self._shared[id(function)] = PackedCall(pickle.dumps(_Global(name)), [], [])
            self._sent.stamp(call)

    @contextlib.contextmanager
    def _deferred_errors(self) -> Generator[None]:
        """Leave each error but UserError to pack(), which then fails only its own call."""
        try:
            yield
        except errors.ZrayError as error:
            if type(error) is errors.UserError:
                raise
            self.has_code = True

    def add(self, values: Iterable[Any]) -> None:
        """Send the globals that some arguments use. Raises UserError if one has changed."""
        values = [each for each in values if type(each) not in PLAIN]
        if not (values and self._sent.is_enabled):
            return
        scanner = _CallPickler(**_DISCARD, logged=self._sent.classes)
        with self._deferred_errors():
            try:
                with _typed_errors(values, {}, "a call"):
                    _dump(scanner, values)
            finally:
                for attributes, before in scanner.attributes:
                    attributes.update(before)  # A __getstate__ may delete a lock from its instance.
            self.has_code |= bool(scanner.used or scanner.namespaces or scanner.classes)
            self._sent.send(scanner.used, scanner.namespaces, self._checked)

    def pack(self, function: Callable[..., Any], parts: dict[str, Any]) -> PackedCall:
        """Pickle a function that has its arguments bound. Raises as SentGlobals.send() does.

        Args:
            parts: the user's function and arguments, by the names that an error shows.
        """
        output = Output()
        pickler = _CallPickler(output, self._sent.classes, buffer_callback=output.take_buffer)
        with _typed_errors(function, parts, "a call"):
            refs = _dump(pickler, function)
        self._sent.send(pickler.used, pickler.namespaces, self._checked)
        call = PackedCall(*_take(output), refs)
        self._sent.stamp(call)
        return call

    def pack_shared(self, function: Callable[..., Any]) -> PackedCall:
        """Pickle the submission's function once for all calls whose arguments are atoms."""
        if id(function) not in self._shared:
            self._shared[id(function)] = self.pack(function, {"function": function})
        return self._shared[id(function)]


# -- The worker ----------------------------------------------------------------------------------


class _Unpickler(pickle.Unpickler):
    """Resolves the namespaces and the globals in a pickle to those of one worker."""

    def __init__(self, received: ReceivedGlobals, file: io.BytesIO, buffers: Iterable[Any]) -> None:
        super().__init__(file, buffers=buffers)
        self._loaders = {"_namespace": received.namespace, "_global": received.lookup}

    def find_class(self, module: str, name: str, /) -> Any:
        own = self._loaders.get(name) if module == __name__ else None
        return own or super().find_class(module, name)


class ReceivedGlobals:
    """One worker's copy of the globals of one Pool or Executor."""

    def __init__(self) -> None:
        self._namespaces: dict[int, dict[str, Any]] = {}
        self._classes: dict[type, dict[str, Any]] = {}
        """The attributes that each class of the log had after the last call."""
        self._file = io.BytesIO()
        self._buffers: deque[Any] = deque()
        self._unpickler = _Unpickler(self, self._file, iter(self._buffers.popleft, self))
        self._log_len = 0
        self._failure = ""

    def __reduce__(self) -> tuple[Any, ...]:
        return ReceivedGlobals, ()

    def namespace(self, key: int, module: dict[str, Any]) -> dict[str, Any]:
        """Return the worker's dict for one of the driver's dicts of globals."""
        namespace = self._namespaces.setdefault(key, {})
        for name, value in module.items():
            namespace.setdefault(name, value)
        return namespace

    def lookup(self, key: int, name: str) -> Any:
        return self._namespaces[key][name]

    @contextlib.contextmanager
    def calling(self, function: Any, _arguments: Any) -> Generator[Any]:
        """Yield the function to call, which is unpacked if it is a PackedCall."""
        # A process has one object for all versions of a class, and other tasks may have set its
        # attributes. An ObjectRef's value would do so during the call.
        with class_state.pinning(self._classes):
            if type(function) is PackedCall:
                self._catch_up(function)
                unpickler = _Unpickler(self, io.BytesIO(function.data), function.buffers)
                function = _loading(unpickler.load)
            yield function

    def _catch_up(self, call: PackedCall) -> None:
        """Load the entries that a call needs. After a failure, the memo is unusable."""
        if self._failure:
            raise errors.SerializationError(self._failure)
        entries, ref = list[_Entry](), call.last_entry
        while ref is not None and self._log_len + len(entries) < call.log_len:
            entries.append(api.get(ref))
            ref = entries[-1].previous
        try:
            while entries:
                self._load(entries.pop())
        except BaseException as error:
            self._failure = f"this worker has failed to load the globals ({error!r})"
            raise

    def _load(self, entry: _Entry) -> None:
        own = {key: {**variables} for key, variables in self._namespaces.items()}
        self._file.write(entry.data)
        self._file.seek(0)
        self._buffers += entry.buffers
        for (key, name), value in _loading(self._unpickler.load):
            self._namespaces.setdefault(key, {})[name] = value
        self._classes.update({cls: {} for cls in self._unpickler.load()})
        self._file.seek(0)
        self._file.truncate()
        for key, variables in own.items():  # The worker may have created a global of that name.
            self._namespaces[key].update(variables)
        self._log_len += 1
        if entry.closed is not None:
            entry.closed.future().add_done_callback(partial(self._release, entry.with_refs))

    def _release(self, with_refs: list[_Name], _closed: Any) -> None:
        """Drop the handles and refs, because the worker of an Executor outlives that executor."""
        self._unpickler.memo.clear()
        for key, name in with_refs:
            self._namespaces[key].pop(name, None)


def _loading(load: Callable[[], Any]) -> Any:
    """Return load(), and turn its error into a SerializationError."""
    try:
        return load()
    except errors.ZrayError:
        raise
    except Exception as error:
        raise errors.SerializationError(
            f"a worker cannot unpickle a call or its globals: {type(error).__name__}: {error}. The"
            " modules that they import must be installed on every node"
        ) from error
