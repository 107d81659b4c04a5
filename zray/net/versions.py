"""The versions of zray, Python and the packages whose data nodes exchange."""

import platform
from functools import cache

import zmq

from zray.protocol.version import VERSION

_PACKAGES = ("cloudpickle", "msgpack", "numpy")


@cache
def installed() -> dict[str, str]:
    """Return the versions by name, without importing the packages; "" if one is missing."""
    from importlib import metadata  # Importing it takes 10 ms, so defer it.

    versions = {
        "zray": VERSION,
        "python": platform.python_version(),
        "pyzmq": zmq.__version__,
        "libzmq": zmq.zmq_version(),
    }
    for name in _PACKAGES:
        try:
            versions[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            versions[name] = ""
    return versions
