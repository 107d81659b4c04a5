"""The kind of fingerprint that new tasks, calls and requests get.

All attempts of one of those must use the same kind, so each records the kind of its first attempt.
The earlier kinds are in zray/protocol/specs.py.
"""

from zray.protocol import version
from zray.protocol.specs import FINGERPRINTS

COMPLETE_FINGERPRINTS = 3
"""Unlike FINGERPRINTS, this kind covers the dataclass fields with compare=False, the code of local
functions, and the module and the code of a step's function."""
_COMPLETE_SINCE = 8


def kind_in_use() -> int:
    """Return the newest kind of fingerprint that every process of the cluster can compute."""
    return COMPLETE_FINGERPRINTS if version.in_use() >= _COMPLETE_SINCE else FINGERPRINTS
