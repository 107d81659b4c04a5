"""The resource pools of a node: its own, and one for each open placement group bundle.

A bundle's resources are taken from the node's pool once, when the bundle is reserved. After the
bundle opens, requests of its group draw from the bundle alone. A request never spans two bundles
and never falls back to the node's pool.

A request encodes its group in the names of its resources (see ``in_group``), so the load table and
spillback need no knowledge of placement groups. A request without a bundle index gets the smallest
bundle that fits (best fit), which keeps large bundles and those with GPUs for the requests that
need them.
"""

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from msgspec import Struct

from zray.errors import InternalError
from zray.protocol.accelerators import DEVICE_RESOURCES
from zray.protocol.units import CPU

from .node_resources import Grant, ResourceSet

_Amounts = Callable[[ResourceSet], dict[str, int]]

_SEPARATOR = "\0"
"""Separates the resource name, the group id in hex and the bundle index."""

_BUNDLE = "bundle"
_BUNDLE_UNITS = 1 << 40
"""The amount of _BUNDLE in each bundle. Every request of a group takes one unit, so that even a
request without resources is placed in a bundle."""


def in_group(amounts: Mapping[str, int], group: bytes, index: int) -> dict[str, int]:
    """Return the amounts under resource names that refer to a placement group's bundles.

    Args:
        group: the group id. If it is b"", the names stay unchanged.
        index: the bundle index, or -1 for any bundle.
    """
    if not group:
        return dict(amounts)
    suffix = _suffix(group, index)
    return {f"{name}{suffix}": units for name, units in {**amounts, _BUNDLE: 1}.items()}


def _suffix(group: bytes, index: int) -> str:
    base = _SEPARATOR + group.hex()
    return base if index < 0 else f"{base}{_SEPARATOR}{index}"


def group_of(amounts: Iterable[str]) -> bytes:
    """Return the placement group that these resource names refer to, or b"" if there is none."""
    for name in amounts:
        _resource, separator, rest = name.partition(_SEPARATOR)
        return bytes.fromhex(rest.partition(_SEPARATOR)[0]) if separator else b""
    return b""


def needs_devices(amounts: Iterable[str]) -> bool:
    """Return whether a request, inside a group or not, asks for GPUs or other devices."""
    return any(name.partition(_SEPARATOR)[0] in DEVICE_RESOURCES for name in amounts)


def is_cpu(name: str) -> bool:
    return name.partition(_SEPARATOR)[0] == CPU


def outside_groups(amounts: Mapping[str, int]) -> dict[str, int]:
    """Return the amounts without those of bundles, for display."""
    return {name: units for name, units in amounts.items() if _SEPARATOR not in name}


def without_group(amounts: Mapping[str, int]) -> dict[str, int]:
    """Undo in_group(): return a request under the resource names that the user wrote."""
    plain = {name.partition(_SEPARATOR)[0]: units for name, units in amounts.items()}
    if group_of(amounts):
        plain.pop(_BUNDLE, None)
    return plain


class _OpenBundle(Struct):
    """A bundle that is open for requests."""

    pool: ResourceSet
    is_closing: bool = False
    """The group has been removed, so the bundle accepts no new requests."""


class ResourcePools(ResourceSet):
    """The resource pool of one node, together with the pools of its bundles.

    Args:
        total: units by resource name. The number of GPUs must be whole.
        gpu_ids: the device ids, as for ResourceSet.
    """

    def __init__(self, total: Mapping[str, int], gpu_ids: Sequence[str] = ()) -> None:
        super().__init__(total, gpu_ids)
        self._open: dict[tuple[bytes, int], _OpenBundle] = {}
        self._bundle_grants: dict[int, tuple[tuple[bytes, int], Grant]] = {}
        """For each grant from a bundle, by its number: the bundle and the grant within that
        bundle's pool."""

    # -- bundles ---------------------------------------------------------------------------------

    def open(self, group: bytes, index: int, grant: Grant) -> None:
        """Open a bundle for requests. `grant` is the bundle's reservation in the node's pool."""
        if (group, index) not in self._open:
            amounts = {**grant.amounts, _BUNDLE: _BUNDLE_UNITS}
            account = ResourceSet(amounts, grant.gpu_ids, is_part=True)
            self._open[group, index] = _OpenBundle(account)

    def start_closing(self, group: bytes, index: int) -> None:
        """Refuse new requests for a bundle."""
        if (group, index) in self._open:
            self._open[group, index].is_closing = True

    def close(self, group: bytes, index: int) -> None:
        """Delete a bundle's pool. Its reservation in the node's pool remains.

        Raises InternalError if the bundle is still in use.
        """
        if any(key == (group, index) for key, _grant in self._bundle_grants.values()):
            raise InternalError(f"bundle {index} of group {group.hex()} is closed while in use")
        self._open.pop((group, index), None)

    def grants_in(self, group: bytes, indexes: Collection[int]) -> set[int]:
        """Return the numbers of the grants that draw from these bundles."""
        return {
            number
            for number, ((drawn, index), _grant) in self._bundle_grants.items()
            if drawn == group and index in indexes
        }

    # -- ResourceSet overrides -------------------------------------------------------------------

    @property
    def offered(self) -> dict[str, int]:
        """The free units of the node and of its open bundles."""
        return self._with_bundles(self.available, lambda account: account.available)

    @property
    def offered_total(self) -> dict[str, int]:
        """The total units of the node and of its open bundles."""
        return self._with_bundles(self.total, lambda account: account.total)

    @property
    def offered_devices(self) -> dict[str, tuple[int, ...]]:
        """The free units of each device of the node, and of each group's open bundles."""
        devices = super().offered_devices
        for (group, _index), bundle in self._open.items():
            if bundle.pool._device_kinds and not bundle.is_closing:
                for kind, free in bundle.pool.offered_devices.items():
                    name = kind + _suffix(group, -1)
                    devices[name] = devices.get(name, ()) + free
        return devices

    def _with_bundles(self, own: dict[str, int], amounts_of: _Amounts) -> dict[str, int]:
        if not self._open:
            return own
        amounts = dict(own)
        for (group, index), bundle in self._open.items():
            if bundle.is_closing:
                continue
            for name, units in amounts_of(bundle.pool).items():
                for full_name in (name + _suffix(group, -1), name + _suffix(group, index)):
                    amounts[full_name] = amounts.get(full_name, 0) + units
        return amounts

    def infeasible(self, request: Mapping[str, int]) -> dict[str, tuple[int, int]]:
        """Return the amounts that this node could never supply, as {name: (requested, total)}."""
        if not group_of(request):
            return super().infeasible(request)
        bundles, plain = self._bundles_for(request)
        if any(not each.pool.infeasible(plain) for each in bundles.values()):
            return {}
        total = self.offered_total
        return {name: (units, total.get(name, 0)) for name, units in request.items()}

    def fits(self, request: Mapping[str, int]) -> bool:
        # Try the common case first. It fails for a group's request, whose names the node's pool
        # lacks.
        return super().fits(request) or (
            bool(self._open) and self._choose_bundle(request) is not None
        )

    def acquire(self, request: Mapping[str, int]) -> Grant | None:
        if not group_of(request):
            return super().acquire(request)
        key = self._choose_bundle(request)
        if key is None:
            return None
        _bundles, plain = self._bundles_for(request)
        return self._grant_from_bundle(key, request, self._open[key].pool.acquire(plain))

    def fits_overcommitted(self, request: Mapping[str, int], holders: Collection[Grant]) -> bool:
        if not group_of(request):
            return super().fits_overcommitted(request, self._node_grants(holders))
        return self._choose_bundle_overcommitted(request, holders) is not None

    def acquire_overcommitted(
        self, request: Mapping[str, int], holders: Collection[Grant]
    ) -> Grant | None:
        """Like ResourceSet.acquire_overcommitted(), but only holders in the same pool count."""
        if not group_of(request):
            return super().acquire_overcommitted(request, self._node_grants(holders))
        key = self._choose_bundle_overcommitted(request, holders)
        if key is None:
            return None
        _bundles, plain = self._bundles_for(request)
        inner = self._open[key].pool.acquire_overcommitted(plain, self._inner_grants(holders, key))
        return self._grant_from_bundle(key, request, inner)

    def _grant_from_bundle(
        self, key: tuple[bytes, int], request: Mapping[str, int], inner: Grant | None
    ) -> Grant:
        assert inner is not None, "the request was checked to fit"
        grant = Grant(self._next_number, dict(request), inner.gpu_ids)
        self._next_number += 1
        self._bundle_grants[grant.number] = key, inner
        return grant

    def _node_grants(self, holders: Collection[Grant]) -> list[Grant]:
        """Return the grants from the node's own pool. The node may not give away a bundle's
        resources.
        """
        return [each for each in holders if each.number not in self._bundle_grants]

    def _inner_grants(self, holders: Collection[Grant], key: tuple[bytes, int]) -> list[Grant]:
        drawn = (self._bundle_grants.get(each.number) for each in holders)
        return [inner for bundle, inner in filter(None, drawn) if bundle == key]

    def release(self, grant: Grant) -> None:
        drawn = self._bundle_grants.pop(grant.number, None)
        if drawn is None:
            super().release(grant)
        else:
            key, inner = drawn
            self._open[key].pool.release(inner)
            self.charged.pop(grant.number, None)

    def held_by(self, grant: Grant) -> Mapping[str, int]:
        if (drawn := self._bundle_grants.get(grant.number)) is None:
            return super().held_by(grant)
        key, inner = drawn
        has_cpus = CPU in self._open[key].pool.held_by(inner)
        return {name: n for name, n in grant.amounts.items() if has_cpus or not is_cpu(name)}

    @property
    def blocked_count(self) -> int:
        return super().blocked_count + sum(each.pool.blocked_count for each in self._open.values())

    def release_cpus(self, grant: Grant) -> None:
        """Release the CPUs of a blocked worker into the pool that they came from."""
        drawn = self._bundle_grants.get(grant.number)
        if drawn is None:
            super().release_cpus(grant)
        else:
            key, inner = drawn
            self._open[key].pool.release_cpus(inner)

    def reacquire_cpus(self, grant: Grant) -> None:
        drawn = self._bundle_grants.get(grant.number)
        if drawn is None:
            super().reacquire_cpus(grant)
        else:
            key, inner = drawn
            self._open[key].pool.reacquire_cpus(inner)

    def check(self) -> None:
        """Raise InternalError unless every unit in every pool is free or held exactly once."""
        super().check()
        for each in self._open.values():
            each.pool.check()
        for number, (key, inner) in self._bundle_grants.items():
            if key not in self._open or inner.number not in self._open[key].pool._grants:
                raise InternalError(f"grant {number} is drawn from a bundle that does not know it")
            if number in self._grants:
                raise InternalError(f"grant {number} is held in both the node's pool and a bundle")
        drawn = sum(len(each.pool._grants) for each in self._open.values())
        if drawn != len(self._bundle_grants):
            raise InternalError("a bundle has a grant without a holder")

    def _bundles_for(
        self, request: Mapping[str, int]
    ) -> tuple[dict[tuple[bytes, int], _OpenBundle], dict[str, int]]:
        """Return the bundles that a request may use, and the request under its plain names."""
        plain: dict[str, int] = {}
        suffix = ""
        for name, units in request.items():
            resource, _separator, suffix = name.partition(_SEPARATOR)
            plain[resource] = units
        group, _separator, index = suffix.partition(_SEPARATOR)
        bundles = {
            key: bundle
            for key, bundle in sorted(self._open.items())
            if key[0].hex() == group and index in ("", str(key[1])) and not bundle.is_closing
        }
        return bundles, plain

    def _choose_bundle(self, request: Mapping[str, int]) -> tuple[bytes, int] | None:
        if not group_of(request):
            return None
        bundles, plain = self._bundles_for(request)
        return _best_fit(plain, {k: v for k, v in bundles.items() if v.pool.fits(plain)})

    def _choose_bundle_overcommitted(
        self, request: Mapping[str, int], holders: Collection[Grant]
    ) -> tuple[bytes, int] | None:
        bundles, plain = self._bundles_for(request)
        fitting = {
            key: bundle
            for key, bundle in bundles.items()
            if bundle.pool.fits_overcommitted(plain, self._inner_grants(holders, key))
        }
        return _best_fit(plain, fitting)


def _best_fit(
    plain: Mapping[str, int], bundles: Mapping[tuple[bytes, int], _OpenBundle]
) -> tuple[bytes, int] | None:
    if len(bundles) <= 1:
        return next(iter(bundles), None)
    ranks = fit_ranks(plain, [bundle.pool.available for bundle in bundles.values()])
    return list(bundles)[ranks.index(min(ranks))]


def fit_ranks(
    plain: Mapping[str, int], bundles: Sequence[Mapping[str, int]]
) -> list[tuple[int, int, float]]:
    """Rank the free amounts of the bundles that a request fits. The best fit has the lowest rank.

    Devices count most, then the resource types that the request does not need, and then the sum of
    all amounts, each as a share of its largest value.
    """
    largest: dict[str, int] = {}
    for free in bundles:
        for name, units in free.items():
            largest[name] = max(units, largest.get(name, 1))
    return [
        (
            sum(units for name, units in free.items() if name in DEVICE_RESOURCES),
            len(free.keys() - plain),
            sum(units / largest[name] for name, units in free.items() if name != _BUNDLE),
        )
        for free in bundles
    ]
