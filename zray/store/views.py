"""Zero-copy views of the store: each reader gets a private one, and its release is reported.

view() finds a copy-on-write mapping (an overlay) in which no other reader uses the extent, or
creates a new one. When the last array over the view is gone, its writes are discarded and
on_release is called. That path takes no lock, because the garbage collector may run it at any
point. If a mapping is impossible or unsafe, view() returns a copy. Views stay valid after close()
(client_locks.py) and in forked children (ForkedViews).
"""

import contextlib
import itertools
import os
import threading
import weakref
from collections.abc import Callable
from sys import getrefcount
from typing import Any, Protocol, cast

from zray.errors import ForkedProcessError, NotInitializedError, OutOfMemoryError
from zray.protocol import knobs
from zray.protocol.outcome import ON_DISK

from .client_locks import narrow_to, reopen_locked, wait_unlocked
from .cow_mapping import CowMapping, WriteDetector, keep_open
from .fallback_allocation import DiskExtents
from .memfd import PAGE_BYTES, memory_file

_kept_forever: list[object] = []
"""Objects kept until exit: inherited locks, and views whose child cannot be waited for."""


class ForkedViews:
    """Keeps the views that a forked child inherits alive in the parent until the child exits.

    The parent may drop its own arrays right after the fork, which would free their extents while
    the child still reads them. The child and its descendants therefore inherit a file lock, and a
    thread of the parent waits for that lock. A mapping holds the lock, so it survives a child that
    closes all of its descriptors. If the parent exits first, the node retains the extents
    (client_locks.py).

    The forking thread creates an instance just before the fork.
    """

    def __init__(self) -> None:
        self.views: list[object] = []
        self._file = -1
        self._lock: object = None
        try:
            self._file = memory_file()
            locked = reopen_locked(self._file, 0)
            if locked is not None:
                try:
                    self._lock = keep_open(locked)
                finally:
                    os.close(locked)
        except OSError:
            self._close()  # The fork must not fail, so in_parent() keeps the views forever.

    def in_parent(self) -> None:
        """Release the views when the child has exited, or at once if the fork failed."""
        can_wait, self._lock = self._lock is not None, None
        if can_wait and self.views:
            try:
                threading.Thread(target=self._wait, name="zray-forked", daemon=True).start()
                return
            except RuntimeError:
                pass  # No thread can be started, so the views are kept forever.
        _kept_forever.extend(self.views)
        self._close()

    def in_child(self) -> None:
        """Hold the lock until this process exits or calls exec."""
        _kept_forever.append(self._lock)
        self.views.clear()
        self._close()

    def _wait(self) -> None:
        wait_unlocked(self._file, 0)
        self._close()
        self.views.clear()

    def _close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1


OVERLAYS_MAX = knobs.tunes(1000, tiny=1)
"""The maximum number of simultaneous zero-copy views of one object. Each overlay uses one of the
65530 mappings of a process, address space of the segment's size, and page tables of 0.2 % of the
memory that is read through it."""


class _Root(Protocol):
    """A numpy array of bytes over an extent."""

    nbytes: int


class _ViewRef(weakref.ref[_Root]):
    """A weak reference to the root array of a view, with the data for its release."""

    __slots__ = ("key", "location", "on_release")
    key: int
    location: tuple[CowMapping, int, int, int]
    """(overlay, offset, length, page fault count when the view was created)."""
    on_release: Callable[[], Any]


class CachedView:
    """A cached view, which the next reader can reuse at a fifth of the cost of a new one.

    It is not thread-safe: a thread removes it from its cache before using it.
    """

    __slots__ = ("_root", "_view_ref")

    def __init__(self, root: _Root, view_ref: _ViewRef) -> None:
        self._root = root
        self._view_ref = view_ref

    def reuse(self) -> memoryview | None:
        """Return the view with its original bytes, or None if an earlier reader still has it."""
        if getrefcount(self._root) > 2:  # This object's reference and the argument of the call.
            return None
        overlay, offset, nbytes, faults = self._view_ref.location
        if overlay.detector.count_faults() != faults:
            if not overlay.discard_writes(offset, nbytes, faults):
                return None
            self._view_ref.location = (overlay, offset, nbytes, overlay.detector.faults)
        root: Any = self._root
        return memoryview(root)


class Readers:
    """The views that this process has of a segment."""

    def __init__(self, descriptor: int, capacity_bytes: int, disk: DiskExtents) -> None:
        """Create no mapping yet. The caller keeps ownership of the segment's descriptor."""
        self._disk = disk
        self._descriptor = descriptor
        self._capacity_bytes = capacity_bytes
        self._lock = threading.Lock()
        self._overlays: list[CowMapping] = []
        self._detector: WriteDetector
        self._frombuffer: Callable[..., Any]
        # Keyed by a number: weak references to arrays cannot be hashed.
        self._view_refs: dict[int, _ViewRef] = {}
        self._keys = itertools.count()  # next() is atomic under the GIL, and += 1 is not.
        self._is_ready = False
        self._forked = False
        self._closed = False
        self._client_locks: object = None
        """Keeps the locks of the segment's descriptor alive, for views of extents on disk."""
        self._forks: list[ForkedViews] = []
        """The forks that are in progress."""

    def view(
        self, offset: int, nbytes: int, on_release: Callable[[], Any] = lambda: None
    ) -> memoryview:
        """Return a writable view of an extent, whose changes only this reader sees.

        Only the pages that are written are copied. The result is a full copy if the system does not
        support this, or if the process already has OVERLAYS_MAX views of the object.

        Args:
            on_release: called once, when the last array or view derived from the result is gone. It
                runs in the thread that drops that array, possibly during garbage collection, so it
                may append to a deque but must not take a lock or call zray. It is not called in a
                forked child or at interpreter shutdown; the process's exit then informs the node.

        Raises:
            OutOfMemoryError: there is no memory for a copy.
            ForkedProcessError: this process was forked from the one that opened the segment.
        """
        if not nbytes:
            raise ValueError(
                "an extent of no bytes cannot be read, because its release could not be detected"
            )
        key = next(self._keys)
        # An extent that starts within a page would share copy-on-write pages with its neighbour.
        overlay = None if offset % PAGE_BYTES else self._overlay_for(offset, nbytes, key)
        if overlay is None:
            return self._copy(offset, nbytes, on_release)
        # Do not slice one array of the whole overlay: numpy would make that the base of all views.
        root = self._frombuffer(overlay.memory, "u1", nbytes, offset - overlay.first)
        view_ref = _ViewRef(root, self._on_view_released)
        view_ref.key = key
        view_ref.location = (overlay, offset, nbytes, self._detector.faults)
        view_ref.on_release = on_release
        self._view_refs[key] = view_ref
        # Another thread may have listed the views, to fork or to close, before this one existed.
        if self._forks:
            for fork in list(self._forks):
                fork.views.append(root)
        if self._closed:
            raise _closed_error()
        return memoryview(root)

    def _overlay_for(self, offset: int, nbytes: int, key: int) -> CowMapping | None:
        """Reserve an extent for one reader in some overlay. Return None if none is available."""
        for overlay in self._overlays if offset < ON_DISK else ():
            if overlay.readers.setdefault(offset, key) == key:
                if not overlay.is_stale():
                    return overlay
                self._overlays.clear()  # Existing views keep their mappings, which are correct.
                break
        return self._new_overlay(offset, nbytes, key)

    def cache(self, view: memoryview) -> CachedView | None:
        """Keep a whole view open until the result is dropped. Return None for a copied view."""
        root = cast(_Root, view.obj)
        for view_ref in weakref.getweakrefs(root):
            if type(view_ref) is _ViewRef:
                return CachedView(root, view_ref)
        return None

    def _new_overlay(self, offset: int, nbytes: int, key: int) -> CowMapping | None:
        """Map a new overlay for an extent that is in use in all others; return None on failure.

        An extent on disk always gets an overlay of its own.
        """
        with self._lock:
            if self._forked:
                raise ForkedProcessError(
                    "the object store belongs to the process that forked this one: call zray.init"
                    " in the child before it uses zray"
                )
            if self._closed:
                raise _closed_error()
            if len(self._overlays) >= OVERLAYS_MAX:
                knobs.reached("OVERLAYS_MAX")
                return None
            try:
                if not (self._is_ready or self._prepare()):
                    return None
                if offset >= ON_DISK:
                    disk, at = self._disk.descriptor, offset - ON_DISK
                    overlay = CowMapping(disk, nbytes, self._detector, first=offset, at=at)
                    overlay.memory.client_locks = self._client_locks
                    return overlay
                overlay = CowMapping(self._descriptor, self._capacity_bytes, self._detector)
            except OSError:
                return None
            overlay.readers[offset] = key
            self._overlays.append(overlay)
            return overlay

    def _prepare(self) -> bool:
        """Set up what overlays need. Return False if they are unsafe on this system."""
        probe = reopen_locked(self._descriptor, 0)
        if probe is None:
            return False  # The node could not tell when a view outlives the connection.
        os.close(probe)
        # Imported with the first view: most workers never read shared memory.
        import numpy as np

        self._frombuffer = np.frombuffer
        self._client_locks = keep_open(self._descriptor)
        self._detector = WriteDetector()
        self._is_ready = True
        return True

    def _copy(self, offset: int, nbytes: int, on_release: Callable[[], Any]) -> memoryview:
        """Copy an extent into private memory and release it at once."""
        import numpy as np

        try:
            memory: Any = np.empty(nbytes, "u1")
        except MemoryError as error:
            raise OutOfMemoryError(
                f"this process has no memory for a copy of {nbytes} bytes: drop values that it does"
                " not need, or give it more memory"
            ) from error
        copy, done = memoryview(memory), 0
        descriptor, at = self._descriptor, offset
        if offset >= ON_DISK:
            descriptor, at = self._disk.descriptor, offset - ON_DISK
        while done < nbytes and not self._closed:
            done += os.preadv(descriptor, [copy[done:]], at + done)
        if self._closed:
            raise _closed_error()  # The node may have reused the extent during the copy.
        on_release()
        return copy

    def _on_view_released(self, dead: weakref.ref[_Root]) -> None:
        view_ref = cast(_ViewRef, dead)
        if self._view_refs.pop(view_ref.key, None) is None:
            return
        overlay, offset, nbytes, faults = view_ref.location
        if offset < ON_DISK and not overlay.release(offset, nbytes, faults):
            with contextlib.suppress(ValueError):  # Another view has already removed it.
                self._overlays.remove(overlay)
        view_ref.on_release()

    @property
    def count(self) -> int:
        """Return the number of live views."""
        return len(self._view_refs)

    def close(self) -> None:
        """Hand out no more views. Existing views stay valid, and on_release is not called."""
        self._closed = True  # Without the lock: a signal handler may call this during view().
        if not self._forked:
            narrow_to(
                self._descriptor,
                {view_ref.location[1] for view_ref in list(self._view_refs.values())},
            )
        self._drop_references()

    def _drop_references(self) -> None:
        """Drop all references to the store, so that only live arrays keep it mapped."""
        self._view_refs.clear()
        self._overlays.clear()
        self._client_locks = None
        if self._is_ready:
            self._detector.close()

    # -- forks -------------------------------------------------------------------------------

    def before_fork(self) -> None:
        """Collect the live views, which the child will inherit."""
        if not (self._closed or self._forked):
            fork = ForkedViews()
            self._forks.append(fork)
            roots = [view_ref() for view_ref in list(self._view_refs.values())]
            fork.views.extend(root for root in roots if root is not None)

    def after_fork(self) -> None:
        """Finish a fork in the parent, whether or not it succeeded."""
        if self._forks:  # Two threads that fork at once may swap entries, which is harmless.
            self._forks.pop().in_parent()

    def after_fork_in_child(self) -> None:
        """Keep the inherited arrays valid in a forked child, but report no releases."""
        self._forked = True
        self._drop_references()
        while self._forks:
            self._forks.pop().in_child()
        self._lock = threading.Lock()


def _closed_error() -> NotInitializedError:
    return NotInitializedError("zray.shutdown() was called while this thread was reading an object")
