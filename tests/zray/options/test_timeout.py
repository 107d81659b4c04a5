"""Every kind of number that somebody may give as a timeout is taken, or refused by name."""

from __future__ import annotations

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
def test_any_real_number_is_a_time(given):
    found = seconds(given)
    assert found == 2.0
    assert type(found) is float


@pytest.mark.parametrize(
    "given", [None, math.inf, 1e300, 10**400, np.float64("inf"), Decimal("Infinity")]
)
def test_what_no_clock_can_count_is_for_ever(given):
    assert seconds(given) is None


@pytest.mark.parametrize("given", [-1, -0.001, -math.inf, math.nan, np.float64("nan"), -(10**400)])
def test_less_than_nothing_and_not_a_number_are_refused(given):
    with pytest.raises(ValueError, match=r"^patience_s=.* or None to wait forever"):
        seconds(given, "patience_s")


@pytest.mark.parametrize(
    "given", ["5", True, np.True_, 1j, [1], timedelta(seconds=1), Decimal("sNaN"), np.zeros(1)]
)
def test_what_is_no_number_of_seconds_is_refused(given):
    with pytest.raises(TypeError, match=r"^timeout=.*it must be a number of seconds"):
        seconds(given)


def test_a_timedelta_is_refused_with_what_to_write():
    with pytest.raises(TypeError, match=r"give timeout\.total_seconds\(\)"):
        seconds(timedelta(seconds=1))


def test_where_a_time_may_be_over_it_is():
    assert seconds(-5, allow_negative=True) == 0.0
    with pytest.raises(ValueError, match="nan"):
        seconds(math.nan, allow_negative=True)
