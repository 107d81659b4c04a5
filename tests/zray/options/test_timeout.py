"""Tests which values are accepted as a timeout."""

import math
from datetime import timedelta
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pytest

from zray.options.timeout import seconds


@pytest.mark.parametrize(
    "given", [2, 2.0, np.float32(2), np.float64(2), np.int64(2), Decimal("2.0"), Fraction(4, 2)]
)
def test_any_real_number_is_accepted(given):
    found = seconds(given)
    assert found == 2.0
    assert type(found) is float


@pytest.mark.parametrize(
    "given", [None, math.inf, 1e300, 10**400, np.float64("inf"), Decimal("Infinity")]
)
def test_none_and_huge_values_mean_no_timeout(given):
    assert seconds(given) is None


@pytest.mark.parametrize("given", [-1, -0.001, -math.inf, math.nan, np.float64("nan"), -(10**400)])
def test_negative_values_and_nan_are_rejected(given):
    with pytest.raises(ValueError, match=r"^patience_s=.* or None to wait forever"):
        seconds(given, "patience_s")


@pytest.mark.parametrize(
    "given", ["5", True, np.True_, 1j, [1], timedelta(seconds=1), Decimal("sNaN"), np.zeros(1)]
)
def test_non_numbers_are_rejected(given):
    with pytest.raises(TypeError, match=r"^timeout=.*it must be a number of seconds"):
        seconds(given)


def test_a_timedelta_is_rejected_with_advice():
    with pytest.raises(TypeError, match=r"give timeout\.total_seconds\(\)"):
        seconds(timedelta(seconds=1))


def test_a_negative_timeout_becomes_zero_if_allowed():
    assert seconds(-5, allow_negative=True) == 0.0
    with pytest.raises(ValueError, match="nan"):
        seconds(math.nan, allow_negative=True)
