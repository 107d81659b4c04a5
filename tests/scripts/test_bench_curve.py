"""Tests the growth factor, which compares the unit cost at the largest size and at a tenth."""

import pytest

from scripts.bench.curve import Curve, Growth


def curve(costs: dict[int, float]) -> Curve:
    rows = [{"size": size, "µs": cost} for size, cost in costs.items()]
    return Curve("name", "title", size="size", per_unit=("µs",), rows=rows)


@pytest.mark.parametrize(
    ("costs", "usual", "factor"),
    [
        pytest.param({10: 9.0, 100: 4.0, 1000: 5.0}, 100, 1.25, id="a-tenth-and-not-the-first"),
        pytest.param({10: 2.0, 90: 4.0, 500: 3.0, 1000: 8.0}, 90, 2.0, id="no-more-than-a-tenth"),
        pytest.param({1: 2.0, 4: 3.0}, 1, 1.5, id="the-smallest-where-none-is-a-tenth"),
    ],
)
def test_growth_compares_the_largest_size_with_a_tenth_of_it(costs, usual, factor):
    (growth,) = curve(costs).growth()
    assert growth == Growth("µs", "", usual, max(costs), factor)
    assert growth.is_flat == (factor <= 1.5)
    assert f"from {usual:,} to {max(costs):,}" in str(growth)


def test_a_single_size_gives_no_growth_factor():
    assert curve({10: 1.0}).growth() == []
