"""What user code sees of the GPUs and other devices that it holds: a variable for each kind.

What    GPUs that it does not hold are hidden from it. Of other kinds, of which programs may use
        more than they name, what the process had before is there again.
Never   decides who holds what.
"""

from __future__ import annotations

from collections.abc import Collection, MutableMapping

from zray.protocol.units import GPU, VISIBLE, devices_of


class Devices:
    """The variables of one process.

    Args:
        environ: its environment.
        offered: names of what its node has.
    """

    def __init__(self, environ: MutableMapping[str, str], offered: Collection[str]) -> None:
        self._environ = environ
        self._has_gpus = GPU in offered
        self._held: list[str] | None = None
        self._before: dict[str, str | None] = {}
        """What variables were that are set for who holds something now."""

    def show(self, held: list[str]) -> None:
        """Let user code see these, as its node names them."""
        if held == self._held:
            return
        for variable, value in self._before.items():
            if value is None:
                self._environ.pop(variable, None)
            else:
                self._environ[variable] = value
        self._before.clear()
        for kind, variable in VISIBLE.items():
            found = devices_of(kind, held)
            if kind == GPU:
                if found or self._has_gpus:
                    self._environ[variable] = ",".join(found)
            elif found:
                self._before[variable] = self._environ.get(variable)
                self._environ[variable] = ",".join(found)
        self._held = held


__all__ = ["Devices"]
