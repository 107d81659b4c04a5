"""The resources of one node: what there is, what is held, and which GPUs a holder may see.

What    A pure account in units of 1/10000 (zray/protocol/units.py). `acquire` takes a request whole
        or not at all and returns a Grant; `release` gives it back, once. A grant's CPUs can be lent
        while its worker waits, and taken back when it goes on. All else stays the holder's, but for
        what must not wait for him: `acquire_beside` takes it all the same.
Never   lets an amount fall below zero: what is taken while others hold it is owed, and what is
        released next pays the debt first. Never decides who is served: it only counts.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from zray._records import frozen
from zray.errors import InternalError, OptionError, RemoteProtocolError
from zray.protocol.units import CPU, GPU, RESOURCE_UNITS, device_kind, is_amounts


@frozen
class Grant:
    """What one holder has taken: amounts in units by name, and the devices it may see.

    `gpu_ids` are entries for CUDA_VISIBLE_DEVICES: several whole GPUs, or the one it has a share
    of. Devices of other kinds are there too, as "TPU:0". `number` tells two equal grants apart.
    """

    number: int
    amounts: Mapping[str, int]
    gpu_ids: tuple[str, ...] = ()


class ResourceSet:
    """The account of one node.

    Args:
        total: units by resource name. GPUs come whole.
        gpu_ids: how CUDA_VISIBLE_DEVICES names each GPU; "0", "1", ... when there is none. And the
            devices of other kinds, as "TPU:0": what has no ids here is an amount and no more.
        is_part: these are a part of a node's, which may be a share of one GPU.

    Raises OptionError where the GPUs are no whole number, or not as many as `gpu_ids`.
    """

    def __init__(
        self, total: Mapping[str, int], gpu_ids: Sequence[str] = (), *, is_part: bool = False
    ) -> None:
        gpu_units = total.get(GPU, 0)
        gpu_count, rest = divmod(gpu_units, RESOURCE_UNITS)
        if rest and is_part:
            gpu_count += 1
        elif rest:
            raise OptionError("a node's num_gpus must be a whole number", option="num_gpus")
        others = [each for each in gpu_ids if device_kind(each) != GPU]
        ids = tuple(each for each in gpu_ids if device_kind(each) == GPU)
        ids = ids or tuple(str(index) for index in range(gpu_count))
        if len(ids) != gpu_count:
            message = f"a node of {gpu_count} GPUs has {len(ids)} GPU ids: {', '.join(ids)}"
            raise OptionError(message, option="num_gpus")
        self.total: dict[str, int] = dict(total)
        self._free: dict[str, int] = dict(total)
        self._whole = {
            each: min(total.get(device_kind(each), 0), RESOURCE_UNITS) for each in (*ids, *others)
        }
        """Of each device: all of it, or the share that this is the account of."""
        self._device_free = dict(self._whole)
        self._kinds = sorted(set(map(device_kind, self._whole)))
        self._grants: dict[int, Grant] = {}
        self._lent: set[int] = set()
        self._owed: dict[str, int] = {}
        """What two hold at a time, since one of them waited; names with a debt only."""
        self._next_number = 1

    def __repr__(self) -> str:
        """Free of total per resource, and the count of grants."""
        parts = [f"{name} {self._free[name]}/{self.total[name]}" for name in sorted(self.total)]
        return f"[ResourceSet: {', '.join(parts)} | {len(self._grants)} grants]"

    @property
    def available(self) -> dict[str, int]:
        """Units that nobody holds, by name."""
        return dict(self._free)

    @property
    def offered(self) -> dict[str, int]:
        """What a request may name and find free: here the same."""
        return self.available

    @property
    def offered_total(self) -> dict[str, int]:
        """What a request may name at all: here all there is."""
        return self.total

    def shortage(self, request: Mapping[str, int]) -> dict[str, tuple[int, int]]:
        """Return what this node could never meet, as {name: (requested, total)}, in units.

        An empty dict says that an idle node meets the request; an unknown name has a total of 0.
        """
        return {
            name: (units, self.total.get(name, 0))
            for name, units in request.items()
            if units > self.total.get(name, 0) or (name == GPU and _is_ragged(units))
        }

    def fits(self, request: Mapping[str, int]) -> bool:
        """Return whether `acquire` would grant the request now."""
        free = self._free
        for name, units in request.items():
            if units > free.get(name, 0):
                return False
        return not self._kinds or self._choose(request) is not None

    def acquire(self, request: Mapping[str, int]) -> Grant | None:
        """Take all of the request, or nothing and return None."""
        if not self.fits(request):
            return None
        if any(units < 0 for units in request.values()):
            raise InternalError(f"a request for a negative amount reached the account: {request}")
        for name, units in request.items():
            self._free[name] -= units
        return self._grant(request, self._choose(request) or ())

    def fits_beside(self, request: Mapping[str, int], holders: Collection[Grant]) -> bool:
        """Return whether the request could be met if what these holders have were free."""
        spare, devices = self._spare(holders)
        for name, units in request.items():
            if units > self._free.get(name, 0) + spare.get(name, 0):
                return False
        return self._choose(request, devices) is not None

    def acquire_beside(
        self, request: Mapping[str, int], holders: Collection[Grant]
    ) -> Grant | None:
        """Take all of the request, or nothing and return None.

        Args:
            request: units by name.
            holders: what they have counts as free: they wait, for this perhaps. What is taken of
                it is owed until one of the two is released.
        """
        if not self.fits_beside(request, holders):
            return None
        gpu_ids = self._choose(request, self._spare(holders)[1]) or ()
        for name, units in request.items():
            self._take(name, units)
        return self._grant(request, gpu_ids)

    def _spare(self, holders: Collection[Grant]) -> tuple[dict[str, int], dict[str, int]]:
        """Return what these hold and nobody beside them yet, by name and by device."""
        spare = {name: -units for name, units in self._owed.items()}
        devices: dict[str, int] = {}
        for grant in holders:
            for name, units in grant.amounts.items():
                if name != CPU or grant.number not in self._lent:
                    spare[name] = spare.get(name, 0) + units
            for device in grant.gpu_ids:
                devices[device] = devices.get(device, 0) + _share(grant.amounts, device)
        return spare, devices

    def _grant(self, request: Mapping[str, int], gpu_ids: tuple[str, ...]) -> Grant:
        for device in gpu_ids:
            self._device_free[device] -= _share(request, device)
        grant = Grant(self._next_number, dict(request), gpu_ids)
        self._next_number += 1
        self._grants[grant.number] = grant
        return grant

    def release(self, grant: Grant) -> None:
        """Give back what the grant holds; of lent CPUs, nothing. Once only."""
        if self._grants.pop(grant.number, None) is None:
            raise InternalError(f"grant {grant.number} was released twice, or is not of this node")
        for name, units in grant.amounts.items():
            if name != CPU or grant.number not in self._lent:
                self._return(name, units)
        self._lent.discard(grant.number)
        for device in grant.gpu_ids:
            self._device_free[device] += _share(grant.amounts, device)

    @property
    def lent_count(self) -> int:
        """How many grants are lent at the moment."""
        return len(self._lent)

    def lend(self, grant: Grant) -> None:
        """Free the grant's CPUs while its worker waits. Lending twice changes nothing."""
        self._check_held(grant)
        if grant.number not in self._lent:
            self._lent.add(grant.number)
            self._return(CPU, grant.amounts.get(CPU, 0))

    def reclaim(self, grant: Grant) -> None:
        """Take lent CPUs back at once, for a worker that goes on without asking.

        The node then runs more than it has CPUs for a while; what is missing is owed, so that
        nothing new starts before it is paid.
        """
        self._check_held(grant)
        if grant.number in self._lent:
            self._lent.discard(grant.number)
            self._take(CPU, grant.amounts.get(CPU, 0))

    def check(self) -> None:
        """Raise InternalError unless every unit is free or held exactly once."""
        held = dict.fromkeys(self.total, 0)
        device_held = dict.fromkeys(self._whole, 0)
        for grant in self._grants.values():
            for name, units in grant.amounts.items():
                held[name] += 0 if name == CPU and grant.number in self._lent else units
            for device in grant.gpu_ids:
                device_held[device] += _share(grant.amounts, device)
        for name, total in self.total.items():
            owed = self._owed.get(name, 0)
            free = self._free[name]
            if free < 0 or owed < 0 or (owed and free) or free + held[name] - owed != total:
                account = f"free {free} + held {held[name]} - owed {owed}, total {total}"
                raise InternalError(f"the account of {name} does not balance: {account}")
        for device, free in self._device_free.items():
            if free != self._whole[device] - device_held[device]:
                raise InternalError(f"device {device} has {free} free, {device_held[device]} held")
        if not self._lent <= self._grants.keys():
            raise InternalError("CPUs are lent of grants that were released")

    def _take(self, name: str, units: int) -> None:
        taken = min(units, self._free.get(name, 0))
        if taken:
            self._free[name] -= taken
        if units > taken:
            self._owed[name] = self._owed.get(name, 0) + units - taken

    def _return(self, name: str, units: int) -> None:
        if self._owed and name in self._owed:
            paid = min(units, self._owed[name])
            units -= paid
            self._owed[name] -= paid
            if not self._owed[name]:
                del self._owed[name]
        if units:
            self._free[name] += units

    def _check_held(self, grant: Grant) -> None:
        if grant.number not in self._grants:
            raise InternalError(f"grant {grant.number} is not held at this node")

    def _choose(
        self, request: Mapping[str, int], spare: Mapping[str, int] | None = None
    ) -> tuple[str, ...] | None:
        """Return devices for a request, or None: a share fits one of them, more are whole ones.

        A share goes to the one that is fullest already, which leaves whole ones for who needs them.

        Args:
            request: units by name.
            spare: what counts as free of each, beside what is.
        """
        chosen: tuple[str, ...] = ()
        for kind in self._kinds:
            units = request.get(kind, 0)
            if not units:
                continue
            free = {
                device: units_free + (spare.get(device, 0) if spare else 0)
                for device, units_free in self._device_free.items()
                if device_kind(device) == kind
            }
            if units <= RESOURCE_UNITS:
                roomy = [device for device, units_free in free.items() if units_free >= units]
                if not roomy:
                    return None
                chosen += (min(roomy, key=free.__getitem__),)
                continue
            whole = [device for device, units_free in free.items() if units_free == RESOURCE_UNITS]
            count = units // RESOURCE_UNITS
            if count > len(whole) or (kind == GPU and _is_ragged(units)):
                return None
            chosen += tuple(whole[:count])
        return chosen


def read_request(fields: Any) -> dict[str, int]:
    """Return a request that came in a message, checked, without its zeros.

    Raises RemoteProtocolError where it is no dict of names to units that can be counted.
    """
    if not is_amounts(fields):
        raise RemoteProtocolError("a resource request maps names to units that can be counted")
    return {name: units for name, units in fields.items() if units}


def _share(amounts: Mapping[str, int], device: str) -> int:
    """Return how much of a device somebody has who holds these amounts, and this device."""
    return min(amounts[device_kind(device)], RESOURCE_UNITS)


def _is_ragged(gpu_units: int) -> bool:
    """More than one GPU, and not a whole number of them."""
    return gpu_units > RESOURCE_UNITS and gpu_units % RESOURCE_UNITS != 0
