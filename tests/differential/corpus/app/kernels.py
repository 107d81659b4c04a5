"""A kernel that numba caches on disk."""

import numba


@numba.njit(cache=True)
def total(values):
    result = 0.0
    for value in values:
        result += value
    return result


numba.njit(lambda: 0)()  # The first compilation loads most of numba, which `preload` then shares.
