"""Three nodes: a transfer, the command line, a driver at zray://, and the loss of a node."""

import json
import pathlib
import re
import subprocess
import sys

import numpy as np

import zray
from zray.testing import Cluster
from zray.util import kv


@zray.remote
def ones(count):
    return np.ones(count)


@zray.remote
def total(array):
    return int(array.sum())


REMOTE_DRIVER = """
import sys, zray
zray.init(sys.argv[1], keys=sys.argv[2])
assert zray.get(zray.remote(lambda: bytes(1 << 20)).remote()) == bytes(1 << 20)
"""

with Cluster(lease_s=12) as cluster:
    first, second, third = (cluster.add_node(resources={name: 1}, voter=True) for name in "abc")
    address = "zray://" + first.address.removeprefix("tcp://")
    subprocess.run([sys.executable, "-c", REMOTE_DRIVER, address, cluster.keys], check=True)

    zray.init(address=first.directory)
    array = ones.options(resources={"b": 1}).remote(1 << 21)
    assert zray.get(total.options(resources={"c": 1}).remote(array)) == 1 << 21

    status = [sys.executable, "-m", "zray.cli", "status", "--json", "--dir", second.directory]
    assert json.loads(subprocess.check_output(status))["cluster"]["nodes"] == 3

    cluster.kill_node(third)
    kv.put("key", b"value")
    assert kv.get("key") == b"value"
    zray.shutdown()

    for node in (first, second, third):
        log = pathlib.Path(node.directory, "node.log").read_text()
        assert "Traceback" not in log, log
        for line in log.splitlines():
            assert re.match(r"\d{4}-\d\d-\d\dT\S+ (?!\d{4}-)", line), log
