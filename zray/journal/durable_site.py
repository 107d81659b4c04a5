"""The stored record of where a remote driver's `durable=` directory is."""

import json
import os

from zray.errors import DurabilityError
from zray.host.fsync import sync_directory

from .durable_placement import Site

_SITE_FILE, _SITE_FORMAT = "zray.remote", 1
"""In a remote driver's directory: the record of the directory in the cluster that replaces it."""


def pack_site(site: Site) -> bytes:
    return json.dumps({"format": _SITE_FORMAT, **site._asdict()}).encode()


def unpack_site(data: bytes, source: str) -> Site:
    """Parse a record. Raises DurabilityError, which names `source`, if that fails."""
    try:
        fields = dict(json.loads(data))
        if (version := fields.pop("format", None)) != _SITE_FORMAT:
            raise ValueError(f"it has format {version!r}, and this release reads {_SITE_FORMAT}")
        return Site(**fields)
    except (ValueError, TypeError) as error:
        raise DurabilityError(
            f"the record of a durable directory in {source} can't be read ({error}): use the"
            " release that wrote it, or choose another directory"
        ) from None


def read_site(directory: str) -> Site | None:
    """Return the directory in a cluster that replaces this one, if there is one."""
    path = os.path.join(directory, _SITE_FILE)
    if not os.path.exists(path):
        return None
    with open(path, "rb") as file:
        return unpack_site(file.read(), path)


def write_site(directory: str, site: Site) -> None:
    """Write the record atomically. Raises DurabilityError if the disk is full."""
    path = os.path.join(directory, _SITE_FILE)
    try:
        with open(temporary := f"{path}.{os.urandom(4).hex()}", "wb") as file:
            file.write(pack_site(site))
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
        sync_directory(directory)
    except OSError as error:
        raise DurabilityError(f"{path} can't be written ({error}): repair the disk") from None
