"""Tells a journaled actor which of its pending objects have got an outcome, without a scan."""

from collections.abc import Callable
from functools import partial

from zray.protocol.ids import task_number_of
from zray.session.reference_counter import RefKey
from zray.session.session import Session


def source_of(ref_key: RefKey) -> RefKey:
    """Return the number of the task or call that produces an own object, or else its id."""
    return task_number_of(ref_key) if type(ref_key) is int else ref_key


class Arrivals:
    """A set of watched sources. All methods need the session's lock.

    Args:
        on_arrival: called in any thread, after each outcome of a watched source.
    """

    def __init__(self, session: Session, on_arrival: Callable[[RefKey], object]) -> None:
        self._session, self._on_arrival = session, on_arrival
        self._callbacks: dict[RefKey, Callable[[], None]] = {}

    def watch(self, source: RefKey) -> None:
        if source not in self._callbacks:
            callback = self._callbacks[source] = partial(self._notify, source)
            self._session.parked.setdefault(source, {})[callback] = None

    def _notify(self, source: RefKey) -> None:
        self._on_arrival(source)

    def unwatch(self, source: RefKey) -> None:
        if (callback := self._callbacks.pop(source, None)) is not None:
            parked = self._session.parked
            del parked[source][callback]
            if not parked[source]:
                del parked[source]

    def catch_up(self) -> None:
        """Report every outcome that the actor may have seen."""
        if self._session.references.arrivals:
            self._session.after_arrival()

    def close(self) -> None:
        for source in [*self._callbacks]:
            self.unwatch(source)
