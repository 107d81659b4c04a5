"""The parts of ray.experimental that zray supports.

locations.py  get_object_locations(), which is also exported here
state.py      an alias of zray.util.state
tqdm_ray.py   progress bars for tasks and actors, shown in the driver
"""

import importlib
from typing import Any

_NOT_HERE = {
    "internal_kv": "zray.util.kv is the key-value table",
    "shuffle": "zray is the core only",
    "collective": "zray.util.collective has it",
    **dict.fromkeys(
        (
            *("CommunicatorMetadata", "TensorTransportManager", "TensorTransportMetadata"),
            *("register_tensor_transport", "wait_tensor_freed"),
        ),
        "zray has no device-to-device transport: pass tensors as arguments and results",
    ),
    **dict.fromkeys(("channel", "compiled_dag_ref"), "zray has no compiled graphs"),
}


def __getattr__(name: str) -> Any:
    if name in ("locations", "state", "tqdm_ray"):
        return importlib.import_module(f"zray.experimental.{name}")
    if name in ("get_local_object_locations", "get_object_locations"):
        return getattr(importlib.import_module("zray.experimental.locations"), name)
    if name in _NOT_HERE:
        raise AttributeError(f"zray.experimental has no {name}: {_NOT_HERE[name]}")
    raise AttributeError(f"module 'zray.experimental' has no attribute {name!r}")
