"""The measured CPU and memory usage of functions and classes, compared with their requests.

Automatic resource sizing and the OOM policy use these estimates. Each is a high quantile of the
recent samples, so that a single outlier does not determine it.
"""

from collections import OrderedDict, deque
from collections.abc import Mapping, Sequence
from typing import Any

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.limits import FUNCTION_NAME_CHARACTERS_MAX, FUNCTIONS_COUNTED_MAX
from zray.protocol.units import CPU, MEMORY, RESOURCE_UNITS

_SAMPLES_MAX = knobs.tunes(32)
"""The number of recent samples that are kept for each function or class."""
_SIZING_QUANTILE = 0.95
"""The quantile used for sizing: the second highest of 32 samples, or the highest of a few."""
_TYPICAL_QUANTILE = 0.75
_MEMORY_MARGIN = 1.2
_CPU_STEP = 0.25
"""The granularity of CPU estimates. More than four processes per CPU gain nothing."""
_CPU_TOLERANCE = 0.1
"""Allows for clock differences and for a thread that ends late, which needs no second CPU."""
_ADVICE_MEMORY_DIVISOR = 32
"""A peak below 1/32 of the node's memory does not need a memory request, so it gets no advice."""
_ADVICE_MAX = knobs.counts(20)
"""`status` gives advice about this many of the most recently used functions and classes."""


class Usage(Struct):
    """The request and the usage samples of one function or class."""

    requested: Mapping[str, int]
    """The units by name in the latest declaration, without the automatically sized resources."""
    auto_resources: tuple[str, ...]
    """The resources that are sized automatically."""
    cpus: deque[float]
    peaks: deque[int]
    typical_bytes: int = 0
    """The peak memory that three out of four runs stay within."""


class UsageEstimates:
    """The usage samples that one node has collected."""

    def __init__(self) -> None:
        self._by_name: OrderedDict[tuple[str, bool], Usage] = OrderedDict()
        self.peak_bytes = 0
        """The highest peak so far. While it is small, the scheduler can ignore memory."""

    def record_request(
        self,
        name: str,
        amounts: Mapping[str, int],
        auto_resources: tuple[str, ...],
        *,
        is_class: bool,
    ) -> None:
        """Record the resources that a function or an actor class requests."""
        usage = self._usage_of(name, is_class=is_class)
        usage.requested, usage.auto_resources = amounts, auto_resources

    def _usage_of(self, name: str, *, is_class: bool) -> Usage:
        key = (name[:FUNCTION_NAME_CHARACTERS_MAX], is_class)
        usage = self._by_name.get(key)
        if usage is None:
            usage = self._by_name[key] = Usage(
                {}, (), deque(maxlen=_SAMPLES_MAX), deque(maxlen=_SAMPLES_MAX)
            )
            if len(self._by_name) > FUNCTIONS_COUNTED_MAX:
                self._by_name.popitem(last=False)
        else:
            self._by_name.move_to_end(key)
        return usage

    def record_usage(self, name: str, used: Sequence[int], *, is_class: bool = False) -> None:
        """Record the usage of a finished run, in the format of FINISHED."""
        took_us, cpu_us, peak_bytes = used
        usage = self._usage_of(name, is_class=is_class)
        if cpu_us >= 0 and took_us:
            usage.cpus.append(cpu_us / took_us)
        usage.peaks.append(peak_bytes)
        usage.typical_bytes = int(_quantile(usage.peaks, _TYPICAL_QUANTILE))
        self.peak_bytes = max(self.peak_bytes, peak_bytes)

    def typical_bytes(self, name: str) -> int:
        """Return the peak memory that three out of four tasks stay within, or 0 if unknown."""
        usage = self._by_name.get((name[:FUNCTION_NAME_CHARACTERS_MAX], False))
        return 0 if usage is None else usage.typical_bytes

    def estimate(self, name: str, *, is_class: bool = False) -> dict[str, int] | None:
        """Return the units of CPU and memory for the next run, or None if there are no samples."""
        usage = self._by_name.get((name[:FUNCTION_NAME_CHARACTERS_MAX], is_class))
        if usage is None or not usage.peaks:
            return None
        cpus = _quantile(usage.cpus, _SIZING_QUANTILE) if usage.cpus else 1.0
        steps = max(1, -int(-(cpus - _CPU_TOLERANCE) // _CPU_STEP))
        nbytes = _rounded_up(int(_quantile(usage.peaks, _SIZING_QUANTILE) * _MEMORY_MARGIN))
        return {
            CPU: int(steps * _CPU_STEP * RESOURCE_UNITS),
            MEMORY: nbytes * RESOURCE_UNITS,
        }

    def advice(self, memory_bytes: int) -> list[dict[str, Any]]:
        """Return {"name", "text"} for each function or class whose request and usage differ widely.

        The most recently used come first.

        Args:
            memory_bytes: the memory of this node.
        """
        advice: list[dict[str, Any]] = []
        for (name, _is_class), usage in reversed(self._by_name.items()):
            parts = [*_cpu_advice(usage), *_memory_advice(usage, memory_bytes)]
            if parts:
                advice.append({"name": name, "text": ", and ".join(parts)})
            if len(advice) == _ADVICE_MAX:
                knobs.reached("_ADVICE_MAX")
                break
        return advice


def _cpu_advice(usage: Usage) -> list[str]:
    if CPU in usage.auto_resources or not usage.cpus:
        return []
    requested, used = usage.requested.get(CPU, 0) / RESOURCE_UNITS, _quantile(usage.cpus, 0.5)
    if used < 1.5 * requested + _CPU_STEP and not (requested >= 2 and used < requested / 2):
        return []
    if not requested and used < 1 + _CPU_STEP:
        return []  # A request for no CPU means "little", as is usual for actors that mostly wait.
    request_text = (
        "no CPU" if not requested else f"{requested:g} CPU{'s' if requested != 1 else ''}"
    )
    return [f"asks for {request_text} and uses {used:.1f}"]


def _memory_advice(usage: Usage, memory_bytes: int) -> list[str]:
    if MEMORY in usage.auto_resources or not usage.peaks:
        return []
    requested, peak = usage.requested.get(MEMORY, 0) // RESOURCE_UNITS, max(usage.peaks)
    if peak * _ADVICE_MEMORY_DIVISOR < memory_bytes or peak <= requested * _MEMORY_MARGIN:
        return []
    return [
        f"peaks at {_format_size(peak)} and asks for"
        f" {_format_size(requested) if requested else 'none'}"
    ]


def _quantile(values: deque[Any], share: float) -> float:
    ordered = sorted(values)
    return float(ordered[min(len(ordered) - 1, int(share * len(ordered)))])


def _rounded_up(nbytes: int) -> int:
    """Round up to three significant bits, so that a new sample rarely changes the result."""
    step = 1 << max(0, nbytes.bit_length() - 3)
    return -(-nbytes // step) * step


def _format_size(nbytes: int) -> str:
    gib = nbytes / 2**30
    return f"{gib:.1f} GiB" if gib >= 0.95 else f"{max(1, nbytes >> 20)} MiB"
