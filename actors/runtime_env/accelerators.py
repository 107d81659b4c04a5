"""Sets CUDA_VISIBLE_DEVICES and its equivalents to the devices that user code holds.

By default, work without a GPU sees none. Programs may use other kinds of devices without requesting
them, so work that holds none of such a kind gets that variable's original value.
"""

from collections.abc import Mapping, MutableMapping, Sequence

from zray.protocol.accelerators import NOSET_PREFIX, OVERRIDE_ON_ZERO, VENDORS, devices_of
from zray.protocol.units import GPU

DeviceVariables = Mapping[str, Sequence[str]]
"""The variables that list a node's devices, by vendor."""


def managed_variables(offered: DeviceVariables, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that no NOSET variable protects, each with its resource."""
    return {
        variable: vendor.resource
        for vendor in VENDORS
        for variable in offered.get(vendor.name, ())
        if not (_flag(environ, vendor.noset_variable) or _flag(environ, NOSET_PREFIX + variable))
    }


def _flag(environ: Mapping[str, str], name: str, *, default: bool = False) -> bool:
    return environ[name].lower() in ("1", "true") if name in environ else default


class Devices:
    """The device variables of one process."""

    def __init__(self, environ: MutableMapping[str, str], offered: DeviceVariables) -> None:
        self._environ = environ
        self._offered = offered
        self._visible: list[str] | None = None
        self._original: dict[str, str | None] = {}
        """The original values of the variables that are currently overridden."""

    def expose(self, devices: list[str]) -> None:
        """Make these devices, as the node names them, visible to user code."""
        if devices == self._visible:
            return
        for variable, value in self._original.items():
            if value is None:
                self._environ.pop(variable, None)
            else:
                self._environ[variable] = value
        self._original.clear()
        for variable, kind in managed_variables(self._offered, self._environ).items():
            ids = devices_of(kind, devices)
            if ids or _flag(self._environ, OVERRIDE_ON_ZERO, default=kind == GPU):
                self._original[variable] = self._environ.get(variable)
                self._environ[variable] = ",".join(ids) or self._no_devices(variable)
        self._visible = devices

    def _no_devices(self, variable: str) -> str:
        vendors = (each for each in VENDORS if each.name in self._offered)
        return next((each.no_devices for each in vendors if variable in each.variables), "")
