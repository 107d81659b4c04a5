"""Tests per-function resource usage estimates and the warnings derived from them."""

import pytest

from zray.brokers.resources.usage_estimates import UsageEstimates
from zray.protocol.units import CPU, MEMORY, RESOURCE_UNITS

ONE = RESOURCE_UNITS
GIB = 1 << 30


def used(cpus: float = 1.0, gib: float = 0.0) -> list[int]:
    return [1_000_000, int(cpus * 1e6), int(gib * GIB)]


def test_a_function_is_flagged_if_its_usage_differs_from_its_request() -> None:
    uses = UsageEstimates()
    uses.record_request("quiet", {CPU: ONE}, (), is_class=False)
    uses.record_usage("quiet", used(1.1, 0.1))
    uses.record_request("rollout", {CPU: ONE}, (), is_class=False)
    uses.record_usage("rollout", used(3.9))
    uses.record_request("load", {CPU: ONE}, (), is_class=False)
    uses.record_usage("load", used(1.0, 2.1))
    uses.record_request("greedy", {CPU: 4 * ONE, MEMORY: GIB * ONE}, (), is_class=False)
    uses.record_usage("greedy", used(0.9, 2.0))
    assert uses.advice(24 * GIB) == [
        {
            "name": "greedy",
            "text": "asks for 4 CPUs and uses 0.9, and peaks at 2.0 GiB and asks for 1.0 GiB",
        },
        {"name": "load", "text": "peaks at 2.1 GiB and asks for none"},
        {"name": "rollout", "text": "asks for 1 CPU and uses 3.9"},
    ]


def test_auto_sized_functions_are_not_flagged() -> None:
    uses = UsageEstimates()
    uses.record_request("f", {CPU: ONE}, (CPU, MEMORY), is_class=False)
    uses.record_usage("f", used(3.9, 9.0))
    assert uses.advice(24 * GIB) == []


def test_the_estimate_is_a_high_quantile_plus_a_margin() -> None:
    uses = UsageEstimates()
    assert uses.estimate("f") is None
    for tenth in range(1, 21):
        uses.record_usage("f", used(1.0, tenth / 10))
    needs = uses.estimate("f")
    assert needs is not None
    assert needs[CPU] == ONE
    assert 2.0 * GIB * ONE < needs[MEMORY] < 3 * GIB * ONE
    for _ in range(32):
        uses.record_usage("f", used(1.0, 0.1))
    assert (uses.estimate("f") or {})[MEMORY] < 0.2 * GIB * ONE, "old samples are forgotten"


def test_the_estimate_is_one_cpu_if_cpu_time_is_unknown() -> None:
    uses = UsageEstimates()
    uses.record_usage("f", [1_000_000, -1, 0])
    assert uses.estimate("f") == {CPU: ONE, MEMORY: 0}


@pytest.mark.reaches("brokers.resources.usage_estimates._ADVICE_MAX", 1)
def test_advice_is_about_the_most_recently_used_functions():
    estimates = UsageEstimates()
    for name in ("old", "new"):
        usage = estimates._usage_of(name, is_class=False)
        usage.cpus.extend([8.0] * 8)
    assert [row["name"] for row in estimates.advice(GIB)] == ["new"]
