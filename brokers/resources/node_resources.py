"""The resource pool of one node: total and free amounts, and the GPUs that each holder may use.

Amounts are integers in units of 1/10000 (zray/protocol/units.py). `acquire` takes a request in full
or not at all and returns a Grant, which `release` frees exactly once. A grant releases its CPUs
while its worker is blocked and reacquires them afterwards. It keeps all other resources, although
`acquire_overcommitted` may hand them to a second holder to break a deadlock.

A free amount never falls below zero. Overcommitted units are recorded as a debt, which the next
releases repay first.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from msgspec import Struct

from zray.errors import InternalError, OptionError, RemoteProtocolError
from zray.protocol.accelerators import device_kind
from zray.protocol.device_packing import Budget, choices, pack
from zray.protocol.units import CPU, GPU, RESOURCE_UNITS, is_amounts


class Grant(Struct, frozen=True):
    """The resources of one holder: units by name, and the devices that it may use.

    `gpu_ids` are entries for CUDA_VISIBLE_DEVICES: several whole GPUs, or the one GPU of which the
    holder has a fraction. Other devices appear there too, in the form "TPU:0". `number`
    distinguishes grants that are otherwise equal.
    """

    number: int
    amounts: Mapping[str, int]
    gpu_ids: tuple[str, ...] = ()


class ResourceSet:
    """The resource pool of a node or of a bundle.

    Args:
        total: units by resource name. The number of GPUs must be whole.
        gpu_ids: the name of each GPU in CUDA_VISIBLE_DEVICES (by default "0", "1", ...), and of
            other devices in the form "TPU:0". A resource without ids is only counted.
        is_part: the pool is a part of a node's pool, so it may have a fraction of one GPU.

    Raises OptionError if the number of GPUs is not whole or does not match `gpu_ids`.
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
        other_devices = [device for device in gpu_ids if device_kind(device) != GPU]
        ids = tuple(device for device in gpu_ids if device_kind(device) == GPU)
        ids = ids or tuple(str(index) for index in range(gpu_count))
        if len(ids) != gpu_count:
            message = f"a node of {gpu_count} GPUs has {len(ids)} GPU ids: {', '.join(ids)}"
            raise OptionError(message, option="num_gpus")
        self.total: dict[str, int] = dict(total)
        self._free: dict[str, int] = dict(total)
        self._device_total = {
            device: min(total.get(device_kind(device), 0), RESOURCE_UNITS)
            for device in (*ids, *other_devices)
        }
        """The units of each device that belong to this pool: the whole device, or a fraction."""
        self._device_free = dict(self._device_total)
        self._device_kinds = sorted(set(map(device_kind, self._device_total)))
        self._grants: dict[int, Grant] = {}
        self._blocked_grants: set[int] = set()
        self._debt: dict[str, int] = {}
        """The overcommitted units by resource name. Zeros are left out."""
        self._next_number = 1
        self.charged: dict[int, tuple[str, Grant]] = {}
        """The grants of actors and bundles with their jobs, by number."""

    def __repr__(self) -> str:
        parts = [f"{name} {self._free[name]}/{self.total[name]}" for name in sorted(self.total)]
        return f"[ResourceSet: {', '.join(parts)} | {len(self._grants)} grants]"

    @property
    def available(self) -> dict[str, int]:
        """The free units by resource name."""
        return dict(self._free)

    @property
    def offered(self) -> dict[str, int]:
        """The free units under every name that a request may use. ResourcePools adds its
        bundles."""
        return self.available

    @property
    def offered_total(self) -> dict[str, int]:
        """The total units under every name that a request may use."""
        return self.total

    @property
    def devices(self) -> dict[str, int]:
        """The free units of each device, by its name."""
        return {device: max(0, free) for device, free in self._device_free.items()}

    @property
    def offered_devices(self) -> dict[str, tuple[int, ...]]:
        """The free units of each device, by the resource name that a request uses."""
        return {kind: tuple(self._free_devices(kind).values()) for kind in self._device_kinds}

    def _free_devices(self, kind: str, spare: Mapping[str, int] | None = None) -> dict[str, int]:
        return {
            device: max(0, free + (spare.get(device, 0) if spare else 0))
            for device, free in self._device_free.items()
            if device_kind(device) == kind
        }

    def infeasible(self, request: Mapping[str, int]) -> dict[str, tuple[int, int]]:
        """Return the amounts that this node could never supply, as {name: (requested, total)}.

        The result is empty if the request fits the idle node. An unknown resource has a total of 0.
        """
        return {
            name: (units, self.total.get(name, 0))
            for name, units in request.items()
            if units > self.total.get(name, 0) or (name == GPU and _is_invalid_gpu_amount(units))
        }

    def fits(self, request: Mapping[str, int]) -> bool:
        """Return whether `acquire` would grant the request now."""
        free = self._free
        for name, units in request.items():
            if units > free.get(name, 0):
                return False
        return not self._device_kinds or self._choose_devices(request) is not None

    def acquire(self, request: Mapping[str, int]) -> Grant | None:
        """Take the whole request, or take nothing and return None."""
        if not self.fits(request):
            return None
        if any(units < 0 for units in request.values()):
            raise InternalError(f"a resource request has a negative amount: {request}")
        for name, units in request.items():
            self._free[name] -= units
        return self._grant(request, self._choose_devices(request) or ())

    def acquire_all(self, requests: Sequence[Mapping[str, int]]) -> list[Grant] | None:
        """Take all requests or none. Fractions may fit together though not one after the other."""
        total: Counter[str] = Counter()
        for request in requests:
            total.update(request)
        if any(map(self.infeasible, requests)) or total - Counter(self._free):
            return None
        devices: list[tuple[str, ...]] = [()] * len(requests)
        for kind in self._device_kinds:
            sizes = {at: each[kind] for at, each in enumerate(requests) if each.get(kind)}
            free = self._free_devices(kind)
            names, packed = list(free), pack([*free.values()], [*sizes.values()], Budget())
            if packed is None:
                return None
            for at, indexes in zip(sizes, packed, strict=True):
                devices[at] += tuple(names[index] for index in indexes)
        for name, units in total.items():
            self._take(name, units)
        return list(map(self._grant, requests, devices))

    def fits_overcommitted(self, request: Mapping[str, int], holders: Collection[Grant]) -> bool:
        """Return whether the request would fit if the resources of `holders` were free."""
        spare, devices = self._overcommittable(holders)
        for name, units in request.items():
            if units > self._free.get(name, 0) + spare.get(name, 0):
                return False
        return self._choose_devices(request, devices) is not None

    def acquire_overcommitted(
        self, request: Mapping[str, int], holders: Collection[Grant]
    ) -> Grant | None:
        """Like acquire(), but count the resources of `holders` as free.

        The holders are blocked, possibly on the very task that makes this request. The units taken
        from them are a debt until one of the two grants is released.
        """
        if not self.fits_overcommitted(request, holders):
            return None
        gpu_ids = self._choose_devices(request, self._overcommittable(holders)[1]) or ()
        for name, units in request.items():
            self._take(name, units)
        return self._grant(request, gpu_ids)

    def _overcommittable(self, holders: Collection[Grant]) -> tuple[dict[str, int], dict[str, int]]:
        """Return the units of these holders that are not overcommitted yet, by name and by
        device."""
        spare = {name: -units for name, units in self._debt.items()}
        devices: dict[str, int] = {}
        for grant in holders:
            for name, units in grant.amounts.items():
                if name != CPU or grant.number not in self._blocked_grants:
                    spare[name] = spare.get(name, 0) + units
            for device in grant.gpu_ids:
                devices[device] = devices.get(device, 0) + _device_share(grant.amounts, device)
        return spare, devices

    def _grant(self, request: Mapping[str, int], gpu_ids: tuple[str, ...]) -> Grant:
        for device in gpu_ids:
            self._device_free[device] -= _device_share(request, device)
        grant = Grant(self._next_number, dict(request), gpu_ids)
        self._next_number += 1
        self._grants[grant.number] = grant
        return grant

    def charge(self, grant: Grant, job: str) -> None:
        """Count a grant towards a job's share until it is released."""
        if grant.amounts:
            self.charged[grant.number] = job, grant

    def held_by(self, grant: Grant) -> Mapping[str, int]:
        """Return a grant's amounts, without the CPUs that it has released."""
        if grant.number not in self._blocked_grants:
            return grant.amounts
        return {name: units for name, units in grant.amounts.items() if name != CPU}

    def release(self, grant: Grant) -> None:
        """Free a grant's resources, except for CPUs that it has already released."""
        if self._grants.pop(grant.number, None) is None:
            raise InternalError(
                f"grant {grant.number} was released twice, or belongs to another node"
            )
        for name, units in grant.amounts.items():
            if name != CPU or grant.number not in self._blocked_grants:
                self._return(name, units)
        self._blocked_grants.discard(grant.number)
        self.charged.pop(grant.number, None)
        for device in grant.gpu_ids:
            self._device_free[device] += _device_share(grant.amounts, device)

    @property
    def blocked_count(self) -> int:
        """The number of grants whose CPUs are currently released."""
        return len(self._blocked_grants)

    def release_cpus(self, grant: Grant) -> None:
        """Release a grant's CPUs while its worker is blocked. This is idempotent."""
        self._check_held(grant)
        if grant.number not in self._blocked_grants:
            self._blocked_grants.add(grant.number)
            self._return(CPU, grant.amounts.get(CPU, 0))

    def reacquire_cpus(self, grant: Grant) -> None:
        """Take released CPUs back at once, because the worker resumes without asking.

        The node may then run more tasks than it has CPUs. The excess is a debt, so nothing new
        starts until it is repaid.
        """
        self._check_held(grant)
        if grant.number in self._blocked_grants:
            self._blocked_grants.discard(grant.number)
            self._take(CPU, grant.amounts.get(CPU, 0))

    def check(self) -> None:
        """Raise InternalError unless every unit is free or held exactly once."""
        held = dict.fromkeys(self.total, 0)
        device_held = dict.fromkeys(self._device_total, 0)
        for grant in self._grants.values():
            for name, units in grant.amounts.items():
                held[name] += 0 if name == CPU and grant.number in self._blocked_grants else units
            for device in grant.gpu_ids:
                device_held[device] += _device_share(grant.amounts, device)
        for name, total in self.total.items():
            owed = self._debt.get(name, 0)
            free = self._free[name]
            if free < 0 or owed < 0 or (owed and free) or free + held[name] - owed != total:
                balance = f"free {free} + held {held[name]} - owed {owed}, total {total}"
                raise InternalError(f"the pool of {name} does not balance: {balance}")
        for device, free in self._device_free.items():
            if free != self._device_total[device] - device_held[device]:
                raise InternalError(f"device {device} has {free} free, {device_held[device]} held")
        if not self._blocked_grants <= self._grants.keys():
            raise InternalError("a released grant is still marked as blocked")

    def _take(self, name: str, units: int) -> None:
        taken = min(units, self._free.get(name, 0))
        if taken:
            self._free[name] -= taken
        if units > taken:
            self._debt[name] = self._debt.get(name, 0) + units - taken

    def _return(self, name: str, units: int) -> None:
        if self._debt and name in self._debt:
            paid = min(units, self._debt[name])
            units -= paid
            self._debt[name] -= paid
            if not self._debt[name]:
                del self._debt[name]
        if units:
            self._free[name] += units

    def _check_held(self, grant: Grant) -> None:
        if grant.number not in self._grants:
            raise InternalError(f"grant {grant.number} is not held at this node")

    def _choose_devices(
        self, request: Mapping[str, int], spare: Mapping[str, int] | None = None
    ) -> tuple[str, ...] | None:
        """Return the devices for a request, or None if there are too few.

        Args:
            spare: additional units of each device that count as free.
        """
        chosen: tuple[str, ...] = ()
        for kind in self._device_kinds:
            units = request.get(kind, 0)
            if not units:
                continue
            free = self._free_devices(kind, spare)
            names, indexes = list(free), next(choices([*free.values()], units), None)
            if indexes is None or (kind == GPU and _is_invalid_gpu_amount(units)):
                return None
            chosen += tuple(names[index] for index in indexes)
        return chosen


def read_request(fields: Any) -> dict[str, int]:
    """Validate a resource request from a message, and drop its zero amounts.

    Raises RemoteProtocolError unless it maps names to valid amounts.
    """
    if not is_amounts(fields):
        raise RemoteProtocolError("a resource request must map names to valid amounts")
    return {name: units for name, units in fields.items() if units}


def _device_share(amounts: Mapping[str, int], device: str) -> int:
    """Return the units of one assigned device that a holder of these amounts uses."""
    return min(amounts[device_kind(device)], RESOURCE_UNITS)


def _is_invalid_gpu_amount(gpu_units: int) -> bool:
    """Return whether the amount is more than one GPU but not a whole number."""
    return gpu_units > RESOURCE_UNITS and gpu_units % RESOURCE_UNITS != 0
