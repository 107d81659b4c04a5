"""What functions and classes have used of CPUs and memory, beside what they ask for.

What    Uses keeps the latest looks at each. needs() says what the next run is to be placed with,
        notes() where asking and using are far apart.
Never   places anything, or takes one look for the rule: a few of the highest count.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Mapping
from typing import Any

from zray._records import define
from zray.protocol.limits import FUNCTION_NAME_CHARACTERS_MAX, FUNCTIONS_COUNTED_MAX
from zray.protocol.units import CPU, MEMORY, RESOURCE_UNITS

_LOOKS = 32
"""So many of each are remembered: what a function used last year says little."""
_HIGH = 0.95
"""The quantile that counts: of 32 looks the second highest, of a few the highest."""
_USUAL = 0.75
_MEMORY_MARGIN = 1.2
_CPU_STEP = 0.25
"""Shares of a CPU that are told apart: more than four processes for each are of no use."""
_CPU_TOLERANCE = 0.1
"""Clocks differ a little, and a thread that ends late is no second CPU."""
_NOTED_MEMORY_SHARE = 32
"""Who takes less than this part of a node's memory need not ask for it."""
_NOTES_MAX = 20


@define
class Use:
    """Of one function or class."""

    asked: Mapping[str, int]
    """Units by name, of who has declared it last; without those that are learnt."""
    learns: tuple[str, ...]
    """Resources that it is to have as it needs them."""
    cpus: deque[float]
    peaks: deque[int]
    usual_bytes: int = 0
    """What three of four runs have enough with."""


class Uses:
    """What one node has seen."""

    def __init__(self) -> None:
        self._by_name: OrderedDict[tuple[str, bool], Use] = OrderedDict()
        self.most_bytes = 0
        """The largest peak so far: where that is small, nobody need think of memory."""

    def asks(
        self, name: str, amounts: Mapping[str, int], learns: tuple[str, ...], *, is_class: bool
    ) -> None:
        """Somebody has a function or an actor of this name, which asks for so much."""
        use = self._of(name, is_class=is_class)
        use.asked, use.learns = amounts, learns

    def _of(self, name: str, *, is_class: bool) -> Use:
        key = (name[:FUNCTION_NAME_CHARACTERS_MAX], is_class)
        use = self._by_name.get(key)
        if use is None:
            use = self._by_name[key] = Use({}, (), deque(maxlen=_LOOKS), deque(maxlen=_LOOKS))
            if len(self._by_name) > FUNCTIONS_COUNTED_MAX:
                self._by_name.popitem(last=False)
        else:
            self._by_name.move_to_end(key)
        return use

    def saw(self, name: str, used: list[int], *, is_class: bool = False) -> None:
        """A run of it has ended, and has used this: it is as FINISHED has it."""
        took_us, cpu_us, peak_bytes = used
        use = self._of(name, is_class=is_class)
        if cpu_us >= 0 and took_us:
            use.cpus.append(cpu_us / took_us)
        use.peaks.append(peak_bytes)
        use.usual_bytes = int(_quantile(use.peaks, _USUAL))
        self.most_bytes = max(self.most_bytes, peak_bytes)

    def usual_bytes(self, name: str) -> int:
        """Return what three of four tasks of a function have enough with; 0: nobody knows."""
        use = self._by_name.get((name[:FUNCTION_NAME_CHARACTERS_MAX], False))
        return 0 if use is None else use.usual_bytes

    def needs(self, name: str, *, is_class: bool = False) -> dict[str, int] | None:
        """Return the units of CPU and memory that its next run should have; None: not known yet."""
        use = self._by_name.get((name[:FUNCTION_NAME_CHARACTERS_MAX], is_class))
        if use is None or not use.peaks:
            return None
        cpus = _quantile(use.cpus, _HIGH) if use.cpus else 1.0
        steps = max(1, -int(-(cpus - _CPU_TOLERANCE) // _CPU_STEP))
        nbytes = _rounded_up(int(_quantile(use.peaks, _HIGH) * _MEMORY_MARGIN))
        return {
            CPU: int(steps * _CPU_STEP * RESOURCE_UNITS),
            MEMORY: nbytes * RESOURCE_UNITS,
        }

    def notes(self, memory_bytes: int) -> list[dict[str, Any]]:
        """Return {"name", "text"} of what should ask for something else, the latest first.

        Args:
            memory_bytes: of this node.
        """
        found: list[dict[str, Any]] = []
        for (name, _is_class), use in reversed(self._by_name.items()):
            parts = [*_cpu_note(use), *_memory_note(use, memory_bytes)]
            if parts:
                found.append({"name": name, "text": ", and ".join(parts)})
            if len(found) == _NOTES_MAX:
                break
        return found


def _cpu_note(use: Use) -> list[str]:
    if CPU in use.learns or not use.cpus:
        return []
    asked, used = use.asked.get(CPU, 0) / RESOURCE_UNITS, _quantile(use.cpus, 0.5)
    if used < 1.5 * asked + _CPU_STEP and not (asked >= 2 and used < asked / 2):
        return []
    if not asked and used < 1 + _CPU_STEP:
        return []  # It says that it needs little, as actors do that mostly wait.
    what = "no CPU" if not asked else f"{asked:g} CPU{'s' if asked != 1 else ''}"
    return [f"asks for {what} and uses {used:.1f}"]


def _memory_note(use: Use, memory_bytes: int) -> list[str]:
    if MEMORY in use.learns or not use.peaks:
        return []
    asked, peak = use.asked.get(MEMORY, 0) // RESOURCE_UNITS, max(use.peaks)
    if peak * _NOTED_MEMORY_SHARE < memory_bytes or peak <= asked * _MEMORY_MARGIN:
        return []
    return [f"peaks at {_size(peak)} and asks for {_size(asked) if asked else 'none'}"]


def _quantile(values: deque[Any], share: float) -> float:
    ordered = sorted(values)
    return float(ordered[min(len(ordered) - 1, int(share * len(ordered)))])


def _rounded_up(nbytes: int) -> int:
    """Return it with three binary digits: a new look seldom changes that."""
    step = 1 << max(0, nbytes.bit_length() - 3)
    return -(-nbytes // step) * step


def _size(nbytes: int) -> str:
    gib = nbytes / 2**30
    return f"{gib:.1f} GiB" if gib >= 0.95 else f"{max(1, nbytes >> 20)} MiB"
