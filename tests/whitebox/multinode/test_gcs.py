"""The tests of tests/multinode/test_gcs.py that need zray's internals."""

import contextlib
import json
import os
import subprocess

from tests.cluster.nodes import Place
from tests.waiting import wait_until
from zray.launch import nodes
from zray.state import ask


def test_a_node_restarts_when_its_head_stays_down_and_joins_the_next_head(
    place: Place,
) -> None:
    folders = [place.folder / name for name in ("one", "two")]
    for folder in folders:
        folder.mkdir(mode=0o700)
    parent = {"num_cpus": 1, "parent": os.getpid()}

    def start_head() -> subprocess.Popen[bytes]:
        cluster = {"head": True, "leases": {"lease_s": 2.0, "grace_s": 0.5}}
        made = nodes.launch_node(str(folders[0]), {**parent, "cluster": cluster})
        place.children.append(made)  # type: ignore[arg-type]
        return made

    def node_id() -> str:
        with contextlib.suppress(OSError, ValueError):
            return str(json.loads((folders[1] / "node.json").read_text())["node"])
        return ""

    head = start_head()
    report = json.loads((folders[0] / "node.json").read_text())
    joining = {"join": [report["address"]]}
    other = nodes.launch_node(str(folders[1]), {**parent, "cluster": joining})
    place.children.append(other)  # type: ignore[arg-type]
    before = node_id()
    head.kill()
    head.wait()
    wait_until(lambda: node_id() not in ("", before), 15)
    assert other.poll() is None
    again = json.loads((folders[1] / "node.json").read_text())["node"]
    start_head()
    wait_until(lambda: ask("cluster", address=str(folders[1]))["nodes"] == 2, 20)
    assert node_id() == again, "the node did not have to restart a second time"
