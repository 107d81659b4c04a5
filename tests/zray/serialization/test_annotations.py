"""Tests that no annotation fails a send, and that usable annotations arrive."""

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from zray.serialization import blob

pytestmark = pytest.mark.introspection

SCRIPT = """
import dataclasses, sys, threading
from zray.serialization import blob

LOCK = threading.Lock()

@dataclasses.dataclass
class Link:
    following: Link | None = None

sys.stdout.buffer.write(blob.to_bytes(blob.encode(Link(Link()))))
"""
READER = """
import sys
from zray.serialization import blob

print(blob.decode(sys.stdin.buffer.read()))
"""


def test_a_dataclass_may_name_itself_in_an_annotation():
    data = subprocess.check_output([sys.executable, "-c", SCRIPT], timeout=60)
    output = subprocess.check_output([sys.executable, "-c", READER], input=data, timeout=60)
    assert output == b"Link(following=Link(following=None))\n"


RUN_CHECKS = """
import sys
from zray.protocol import version
from zray.serialization import blob

version.use(int(sys.argv[1]))
blobs = {}
for name, data in blob.decode(sys.stdin.buffer.read()).items():
    (check := blob.decode(data))()
    blobs[name] = blob.to_bytes(blob.encode(check))
sys.stdout.buffer.write(blob.to_bytes(blob.encode(blobs)))
"""


@pytest.mark.parametrize("cluster_version", ["7", "8"])
def test_annotated_code_of_a_script_works_in_a_receiver_and_in_the_next_one(cluster_version):
    script = Path(__file__).with_name("annotated_script.py")
    data = subprocess.check_output([sys.executable, script, cluster_version], timeout=60)
    assert (b"serialization.type_statements" in data) == (cluster_version == "8")
    for _hop in range(2):
        command = [sys.executable, "-c", RUN_CHECKS, cluster_version]
        data = subprocess.check_output(command, input=data, timeout=60)
    assert b"structs" in data


@pytest.mark.mandatory
def test_the_stored_forms_of_cluster_version_8_load():
    data = Path(__file__).with_name("type_statements_8.pickle").read_bytes()
    missing, _same, tree, money, node, event, old = blob.decode(data)
    assert (repr(missing), blob.decode(data)[0]) == ("<stored>", missing)
    (parameter,) = tree.__type_params__
    assert tree.__value__ == list[tree[parameter]]
    assert (parameter.__bound__, parameter.__default__, old.__default__) == (int, bool, int)
    with pytest.raises(NameError, match="Decimal"):
        _value = money.__value__
    assert node.__type_params__[0].__bound__ is node
    assert msgspec.json.encode(event) == b'{"type":"Event","number":2}'
