"""The properties of an actor that handles, timers and pending calls carry beside its id."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from zray.protocol.specs import HandleSpec

NO_ADDRESS = ()


class RouteFields(NamedTuple):
    """The fields from which a process builds a route. Pickles and journals store row()."""

    data_only: bool = False
    is_journaled: bool = False
    has_order: bool = True
    durable: Sequence[Any] | None = None
    """A DurableSpec, which implies the address."""
    served_name: Sequence[str] | None = None
    """The namespace and the name, if calls go to the name's next holder."""
    name: Sequence[str] | None = None
    """The namespace and the name of any other named actor."""
    address: Sequence[str] | None = None
    """The Address of a named actor with a journal, NO_ADDRESS, or None if it is unknown."""

    @classmethod
    def of(cls, spec: HandleSpec, name: tuple[str, str] | None) -> RouteFields:
        is_served = spec.isolation == "service"
        return cls(
            *(spec.data_only, spec.is_journaled, spec.has_order, spec.durable),
            served_name=name if is_served else None,
            name=None if is_served else name,
            address=NO_ADDRESS if spec.ends_with_id else spec.address,
        )

    def row(self) -> tuple[Any, ...]:
        """Return the fields for a handle, without the unset ones at the end."""
        if self.address is not None:
            return self[:]
        count = 4 if self.durable else 5 if self.served_name else 6 if self.name else 3
        return self[:count]
