"""Sets CUDA_VISIBLE_DEVICES and its equivalents to the devices that user code holds.

GPUs that it does not hold are hidden. Programs may use other kinds of devices without requesting
them, so if it holds none of a kind, that variable gets its original value back.
"""

from __future__ import annotations

from collections.abc import Collection, MutableMapping

from zray.protocol.units import GPU, VISIBLE_DEVICES_VARIABLES, devices_of


class Devices:
    """The device variables of one process.

    Args:
        offered: the names of the node's resources.
    """

    def __init__(self, environ: MutableMapping[str, str], offered: Collection[str]) -> None:
        self._environ = environ
        self._has_gpus = GPU in offered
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
        for kind, variable in VISIBLE_DEVICES_VARIABLES.items():
            ids = devices_of(kind, devices)
            if kind == GPU:
                if ids or self._has_gpus:
                    self._environ[variable] = ",".join(ids)
            elif ids:
                self._original[variable] = self._environ.get(variable)
                self._environ[variable] = ",".join(ids)
        self._visible = devices


__all__ = ["Devices"]
