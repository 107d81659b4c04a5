"""Arguments of many calls in one object, where they are large and many.

What    An array of 40 kB in a message is copied a dozen times, by four processes. After the first
        few since the last flush, Parcels writes what a call takes into shared memory, behind that
        of the call before it, and the message names the place. Readers copy their part out.
        So it does with the values of refs that many calls take one each of, such as results.
Never   writes to an object that may have left: another node would have copied it without what is
        written later. So in a cluster the next flush seals it, else the first that finds no news.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import outcome
from zray.protocol.limits import BATCH_BYTES_MAX, INLINE_BYTES_MAX
from zray.refs import ObjectRef
from zray.serialization import blob
from zray.signals.steps import at_once

if TYPE_CHECKING:
    from zray.client.gets import Gets
    from zray.session.shared_argument import Keep, Part

PART_BYTES_MIN = 4096
"""Smaller arguments ride in messages always."""
_PART_BYTES_MAX = 256 * 1024
_FIRST_BYTES = 1 << 20
_STREAM_BYTES = 8 << 20
"""Each parcel costs the node and every worker a question or two. So in a stream of calls one has
room for all that a flush takes along. There are no sizes in between: memory of the same size goes
round, and is warm. For a larger one the client would have to wait: the node lends no spare ones of
that size (zray/client/extents.py)."""
_USUAL_BYTES = 4 * INLINE_BYTES_MAX
"""Who usually has more than this for a flush makes a stream of calls."""
_VALUES_OF_TASKS_BYTES, _VALUES_OF_CALLS_BYTES = BATCH_BYTES_MAX * 3 // 4, 1 << 20
"""Fewer values of refs at a time, as in the steps of a parameter server, are quicker in messages
that pass the node by. Tasks leave when their batch is full, so theirs is less than one."""
_RESTS = 1000
"""Calls after a message from another node: where those work for us, each of them would fetch the
whole parcel for its share of the calls, which takes twice as long as messages."""
_STORE_SHARE = 64
"""At most so small a part of the store is one parcel."""


class Parcel:
    """An object that is being filled."""

    __slots__ = ("beginning", "holder", "number", "used", "view")

    def __init__(
        self, number: int, holder: ObjectRef[object], found: bytes, view: memoryview
    ) -> None:
        self.number = number
        self.holder = holder
        self.beginning = outcome.parts_of(holder.id, found)
        """Of what stands for a call's arguments in a message."""
        self.view = view
        """Its bytes, to be written to."""
        self.used = 0


class Parcels:
    """The parcels of one process."""

    def __init__(self, runtime: Gets) -> None:
        self.runtime = runtime
        self.open: Parcel | None = None
        self._from_elsewhere = 0
        self._rests = 0
        """So many calls are no matter of ours."""
        self._since_flush = 0
        """Bytes of arguments that were worth a parcel, since the last flush."""
        self._usual = 0
        """The same before the last flushes, of which the latest counts most."""
        share_bytes = runtime.objects.capacity_bytes // _STORE_SHARE
        self._first_bytes = min(_FIRST_BYTES, share_bytes)
        self._stream_bytes = min(_STREAM_BYTES, share_bytes)
        if runtime.role == "driver":  # What a worker has submitted may have to outlive its node.
            runtime.session.in_parcel = self._write_value

    def takes(self, nbytes: int, *, after_bytes: int = 0) -> bool:
        """Whether arguments of this size, which are not small, go into a parcel.

        Args:
            nbytes: how many they are.
            after_bytes: only where a flush takes more along; 0: after the first few.
        """
        elsewhere = self.runtime.inbox.from_elsewhere
        if elsewhere != self._from_elsewhere:
            self._from_elsewhere, self._rests = elsewhere, _RESTS
        if self._rests:
            self._rests -= 1
            return False
        before = self._since_flush
        if not before:
            self.runtime.session.unsealed[self._seal] = None
        self._since_flush = before + nbytes
        is_bulk = max(before, self._usual) > (after_bytes or _USUAL_BYTES) or (
            not after_bytes and (before > INLINE_BYTES_MAX or self.open is not None)
        )
        return is_bulk and nbytes <= min(_PART_BYTES_MAX, self._first_bytes // 4)

    def write(self, encoded: blob.Encoded) -> tuple[bytes, ObjectRef[object]]:
        """Write arguments; returns what stands for them in a message, and what holds them."""
        nbytes, lock = encoded.nbytes, self.runtime.lock
        while True:
            # As "with" does, for less. Who seals the parcel waits until all of this is in it.
            lock.acquire()
            try:
                parcel = self.open
                if parcel is not None and parcel.used + nbytes <= len(parcel.view):
                    begin = parcel.used
                    parcel.used = begin + nbytes + -nbytes % blob.ALIGNMENT_BYTES
                    blob.write_into(encoded, parcel.view[begin : begin + nbytes])
                    return outcome.part(parcel.beginning, begin, nbytes), parcel.holder
            finally:
                lock.release()
            self._open_another()

    def _write_value(self, found: bytes, actor: bytes, keep: Keep) -> Part | None:
        """Write the value of a ref that a call takes. The caller holds the session's lock.

        So it waits for nothing: where no extent is idle, the node is asked for some.

        Returns where it lies; None: in no parcel.

        Args:
            found: the outcome.
            actor: who is called; empty for a task.
            keep: is given the parcel.
        """
        nbytes, runtime = len(found), self.runtime
        route = runtime.session.actors.routes.get(actor)
        if route is not None and route.is_journaled:
            return None  # Its journal has the value then, and can be replayed without this node.
        after_bytes = _VALUES_OF_CALLS_BYTES if actor else _VALUES_OF_TASKS_BYTES
        is_worth_it = nbytes > PART_BYTES_MIN and found[0] in outcome.VALUES
        if not (is_worth_it and self.takes(nbytes, after_bytes=after_bytes)):
            return None
        if self.open is None or self.open.used + nbytes > len(self.open.view):
            self._open_idle()
        parcel = self.open
        if parcel is None:
            return None
        begin, number = parcel.used, parcel.number
        parcel.used = begin + nbytes + -nbytes % blob.ALIGNMENT_BYTES
        parcel.view[begin : begin + nbytes] = found
        keep(parcel.holder)
        return parcel.holder.id, runtime.results[number], begin, nbytes

    def _open_idle(self) -> None:
        self._close()
        objects, wanted = self.runtime.objects, self._next_bytes
        try:
            segment = objects.segment
            extent = objects.idle(wanted, waits=False)
            if extent is not None:
                self._begin(*extent, segment.writable(extent[0], wanted))
        except errors.ObjectStoreFullError:
            return  # This process can't map the store now. Messages do as well.

    @property
    def _next_bytes(self) -> int:
        return self._stream_bytes if self._usual > _USUAL_BYTES else self._first_bytes

    def _open_another(self) -> None:
        objects, wanted = self.runtime.objects, self._next_bytes
        offset, extent_bytes = objects.reserve(wanted)
        view = objects.segment.writable(offset, wanted)
        with self.runtime.lock:
            self._close()
            self._begin(offset, extent_bytes, view)

    def _begin(self, offset: int, extent_bytes: int, view: memoryview) -> None:
        """Fill a new object from here on. As long as it is a view, it stays in memory."""
        runtime = self.runtime
        session = runtime.session
        number = session.tasks.take_numbers()
        holder: ObjectRef[object] = ObjectRef(runtime, number)
        runtime.objects.adopt(number, offset, extent_bytes, len(view))
        session.references.share(number)
        # To ask for its memory was a flush, so the next one has to be told of it.
        session.unsealed[self._seal] = None
        parcel = Parcel(number, holder, session.results[number], view)
        at_once(
            partial(session.references.views.__setitem__, number, 1),
            partial(setattr, self, "open", parcel),
        )

    def _close(self) -> None:
        parcel = self.open
        if parcel is not None:
            views = self.runtime.session.references.views
            at_once(partial(views.pop, parcel.number, None), partial(setattr, self, "open", None))

    def _seal(self) -> None:
        """What has gathered is about to be sent. The caller holds the session's lock."""
        runtime, has_news = self.runtime, self._since_flush > 0
        if has_news:
            self._usual = (self._usual + self._since_flush) // 2
            self._since_flush = 0
        if has_news and self.open is not None and not runtime.welcome["in_cluster"]:
            # Half of each would stay empty, and memory that is touched for the first time is dear.
            runtime.background.arm()
        else:
            self._close()
            runtime.session.unsealed.pop(self._seal, None)
