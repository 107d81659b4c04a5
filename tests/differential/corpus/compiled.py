"""Items that numba compiles."""

import numba
import numpy as np

from harness.items import call, item

PRELOAD = ["app.kernels"]


@item(call(np.arange(3.0)), call(np.ones(2)))
def cached_kernel(values):
    from app.kernels import total

    return total(values)


@numba.njit
def decay(level):
    return level * 0.5 + 1


@item(call.step(), call.step())
class JittedState:
    def __init__(self, level):
        self.level, self.update = level * 8.0, decay

    def step(self):
        self.level = self.update(self.level)
        return self.level
