"""Pickles a batch of joblib's calls with the array semantics of joblib's process backend.

An array that is backed by a numpy.memmap is sent as a reference to its file, so writes reach the
caller. Any other large array is put in the object store once for all batches. Both rules apply at
any depth: in containers, attributes, closures and DataFrames.

A worker on another host gets a read-only copy of a memmap, because its writes could be lost.
"""

import hashlib
import io
import mmap
import os
import pickle
import socket
import weakref
from collections.abc import Sequence
from functools import cached_property
from multiprocessing.managers import BaseProxy
from typing import Any, NamedTuple

import numpy as np

from zray import api, errors, state
from zray.protocol import knobs
from zray.serialization import contained_refs
from zray.serialization.inspect import pickling_error
from zray.serialization.reducers import by_value_pickler, dump_by_value

_SHARED_BYTES_MIN = knobs.tunes(64 * 1024)
"""Smaller arrays are part of the pickle."""
_ARRAY_LIBRARIES = ("numpy", "torch", "pyarrow")
_ByValuePickler: Any = by_value_pickler()


class PackedBatch(NamedTuple):
    """A pickled batch, and the references that must stay alive until it has run."""

    data: bytes
    keepalive_refs: list[Any]

    def digest(self) -> str:
        """Return a hash of the calls and of the ids of their large arrays."""
        ids = b"".join(ref.id for ref in self.keepalive_refs)
        return hashlib.blake2b(self.data + ids, digest_size=16).hexdigest()


class _FileId(NamedTuple):
    host: str
    device: int
    inode: int


class _Mapping(NamedTuple):
    """The part of a file that a numpy.memmap maps."""

    path: str
    file_id: _FileId | None
    mode: Any
    offset: int
    nbytes: int


class _View(NamedTuple):
    """An array within a mapping."""

    shape: tuple[int, ...]
    dtype: Any
    offset: int
    strides: tuple[int, ...]
    is_memmap: bool
    is_writeable: bool


class Packer:
    """Pickles the batches of one call of Parallel."""

    def __init__(self) -> None:
        self._stored: dict[int, tuple[weakref.ref[Any], Any]] = {}
        """The ref of each large array's copy, by the array's id, while the array lives."""

    @cached_property
    def has_other_hosts(self) -> bool:
        """Whether a batch may run on a host that cannot map this host's files."""
        hosts = {node["NodeManagerHostname"] for node in state.nodes() if node["Alive"]}
        return hosts != {socket.gethostname()}

    def pack(self, batch: Any) -> tuple[Any, ...]:
        """Return a packed batch or initializer, followed by the refs of its large arrays."""
        shared: dict[Any, int] = {}

        def pickler(*args: Any, **options: Any) -> _Pickler:
            return _Pickler(self, shared, *args, **options)

        refs = contained_refs.start()
        try:
            data = dump_by_value(batch, None, pickler)
            return PackedBatch(data, [*refs, *shared]), *shared
        except errors.ZrayError:
            raise
        except Exception as error:
            parts = {"calls": getattr(batch, "items", batch)}
            raise pickling_error(parts, "a batch of joblib's calls", error) from error
        finally:
            contained_refs.stop(refs)

    def stored(self, array: Any) -> Any:
        """Return the ref of an array's copy in the object store."""
        key = id(array)
        if key not in self._stored:
            weak = weakref.ref(array, lambda _gone: self._stored.pop(key, None))
            self._stored[key] = weak, api.put(array)
        return self._stored[key][1]


class _Pickler(_ByValuePickler):  # type: ignore[misc]
    def __init__(self, packer: Packer, shared: dict[Any, int], *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._packer = packer
        self._shared = shared

    def reducer_override(self, value: Any) -> Any:
        if type(value) in (np.ndarray, np.memmap) and (root := _memmap_of(value)) is not None:
            return self._reduce_view(value, root)
        if _is_large(value):
            return _Unpickler.shared, (self._index_of(value),)
        if isinstance(value, BaseProxy) and hasattr(value, "_authkey"):
            # Unlike loky's workers, these do not inherit the key of a multiprocessing manager.
            proxy: Any = value
            rebuild, (*arguments, options) = proxy.__reduce__()
            return rebuild, (*arguments, {**options, "authkey": bytes(proxy._authkey)})
        return super().reducer_override(value)

    def _index_of(self, array: Any) -> int:
        return self._shared.setdefault(self._packer.stored(array), len(self._shared))

    def _reduce_view(self, array: Any, root: Any) -> Any:
        path = os.fspath(root.filename or "")
        mode = "r" if root.mode == "r" else "r+"  # "w+" would truncate the file.
        mapping = _Mapping(path, _file_id(path), mode, root.offset, root.nbytes)
        offset, is_memmap = array.ctypes.data - root.ctypes.data, type(array) is np.memmap
        view = _View(
            array.shape, array.dtype, offset, array.strides, is_memmap, array.flags.writeable
        )
        fallback = None
        if mapping.file_id is None or self._packer.has_other_hosts:
            fallback = self._index_of(array) if _is_large(array) else np.array(array)
        return _Unpickler.view, (mapping, view, fallback)


def _is_large(value: Any) -> bool:
    kind = type(value)
    is_array = issubclass(kind, np.ndarray) or str(kind.__module__).startswith(_ARRAY_LIBRARIES)
    if not is_array or not kind.__weakrefoffset__ or getattr(value, "is_sparse", False):
        return False
    if issubclass(kind, np.ndarray) and value.dtype.hasobject:
        return False  # Its items may be memmaps.
    nbytes = getattr(value, "nbytes", None)
    return isinstance(nbytes, int) and nbytes >= _SHARED_BYTES_MIN


def _memmap_of(array: Any) -> Any:
    """Return the memmap whose file backs an array, or None. Mode "c" never writes to its file."""
    owner: Any = array if array.size else None
    while owner is not None:
        base = owner.obj if isinstance(owner, memoryview) else getattr(owner, "base", None)
        if isinstance(owner, np.memmap) and isinstance(base, mmap.mmap):
            return None if owner.mode == "c" else owner
        owner = base
    return None


def _file_id(path: str) -> _FileId | None:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return _FileId(socket.gethostname(), status.st_dev, status.st_ino)


class _Unpickler(pickle.Unpickler):
    """An unpickler that binds the methods that the pickle names to itself."""

    def __init__(self, data: bytes, shared: Sequence[Any]) -> None:
        super().__init__(io.BytesIO(data))
        self._shared = shared
        self._mapped: dict[_Mapping, Any] = {}
        self.copied: set[str] = set()
        """The writable memmaps that have arrived as read-only copies."""

    def find_class(self, module: str, name: str, /) -> Any:
        if module == __name__ and name.startswith("_Unpickler."):
            return getattr(self, name.partition(".")[2])
        return super().find_class(module, name)

    def shared(self, index: int) -> Any:
        return self._shared[index]

    def view(self, mapping: _Mapping, view: _View, fallback: Any) -> Any:
        """Return an array on its file, or a read-only copy if the file is not on this host."""
        if mapping not in self._mapped:
            path, file_id, mode, offset, nbytes = mapping
            is_here = file_id is not None and _file_id(path) == file_id
            self._mapped[mapping] = np.memmap(path, "u1", mode, offset, nbytes) if is_here else None
        root = self._mapped[mapping]
        if root is None:
            return self._copy(mapping, view, fallback)
        array: Any = np.ndarray(view.shape, view.dtype, root, view.offset, view.strides)
        if view.is_memmap:
            array = array.view(np.memmap)
            vars(array).update(vars(root))
        if not view.is_writeable:
            array.flags.writeable = False
        return array

    def _copy(self, mapping: _Mapping, view: _View, fallback: Any) -> Any:
        if fallback is None:
            raise errors.SerializationError(
                f"a worker on {socket.gethostname()} can't open {mapping.path}, the file of a"
                " numpy.memmap: keep the file until the calls have ended, or pass a copy"
            )
        if view.is_writeable:
            self.copied.add(mapping.path or "a file without a name")
        array = (self.shared(fallback) if isinstance(fallback, int) else fallback).view(np.ndarray)
        array.flags.writeable = False
        return array


_initialized: set[str] = set()


def run_batch(initializer: tuple[Any, ...] | None, batch: PackedBatch, *shared: Any) -> Any:
    """Run a batch. The large arrays are passed as refs, so they are ready when the task starts.

    A get() here would release the CPU to a new worker, which would have to import everything.
    """
    if initializer is not None and (digest := initializer[0].digest()) not in _initialized:
        packed, *refs = initializer
        run_batch(None, packed, *api.get(refs))
        _initialized.add(digest)
    unpickler = _Unpickler(batch.data, shared)
    try:
        return unpickler.load()()
    except ValueError as error:
        if unpickler.copied and "read-only" in str(error):
            error.add_note(
                f"This worker can't map {', '.join(sorted(unpickler.copied))}, so it has a"
                " read-only copy of that numpy.memmap. To write to it, use a named file, and keep"
                " the calls on its host with the backend's scheduling_strategy or resources."
            )
        raise
