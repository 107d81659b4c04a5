"""Annotations that Python evaluates late do not take a script's globals along."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.introspection

SCRIPT = """
import dataclasses, sys, threading
from zray.serialization import blob

LOCK = threading.Lock()

@dataclasses.dataclass
class Link:
    following: ANNOTATION = None

sys.stdout.buffer.write(blob.to_bytes(blob.encode(Link(Link()))))
"""
READER = """
import sys
from zray.serialization import blob

print(blob.decode(sys.stdin.buffer.read()))
"""


def test_a_dataclass_may_name_itself_in_an_annotation():
    annotation = "Link | None" if sys.version_info >= (3, 14) else "'Link | None'"
    script = SCRIPT.replace("ANNOTATION", annotation)
    data = subprocess.check_output([sys.executable, "-c", script], timeout=60)
    output = subprocess.check_output([sys.executable, "-c", READER], input=data, timeout=60)
    assert output == b"Link(following=Link(following=None))\n"
