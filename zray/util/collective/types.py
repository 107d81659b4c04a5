"""ReduceOp and Backend, under Ray's names."""

from enum import Enum
from typing import Any

import numpy as np


class ReduceOp(Enum):
    """The element-wise operation of a reduction."""

    SUM = 0
    PRODUCT = 1
    MIN = 2
    MAX = 3


UFUNCS: dict[ReduceOp, np.ufunc] = {
    ReduceOp.SUM: np.add,
    ReduceOp.PRODUCT: np.multiply,
    ReduceOp.MIN: np.minimum,
    ReduceOp.MAX: np.maximum,
}


class Backend:
    """Ray's backend names. zray has one implementation, which it uses for "gloo"."""

    GLOO = "gloo"
    TORCH_GLOO = "torch_gloo"
    NCCL = "nccl"
    MPI = "mpi"

    def __new__(cls, name: Any) -> Any:
        """Return the normalized name of a supported backend, or raise ValueError."""
        normalized = str(name).lower()
        if normalized in (cls.GLOO, cls.TORCH_GLOO):
            return normalized
        raise ValueError(
            f"backend={name!r}: zray reduces numpy arrays and tensors in CPU memory, which"
            " is backend='gloo'; for tensors on GPUs use torch.distributed in the actors"
        )
