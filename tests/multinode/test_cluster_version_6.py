"""Follows docs/operate/upgrade.md for a cluster of 0.6.0 that is still at cluster version 6."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests import last_release
from tests.cluster.nodes import Place
from tests.multinode.test_voters import SMALL

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NEW = Path(sys.executable).parent
REMEDY = "cluster version 6: finish the previous upgrade with `zray-node cluster-version --raise`"
PROGRAM = """
    import sys, zray
    from zray.util import kv

    class Counter:
        def __init__(self, _key=None):
            self.count = 0

        def add(self):
            self.count += zray.step(lambda: 1)
            return self.count

    address = sys.argv[1]
    zray.init(address, namespace="shop", **({"keys": "none"} if "://" in address else {}))
    options = {"durable": True, "lifetime": "detached", "get_if_exists": True}
    single = zray.remote(Counter).options(name="single", recovery="state", **options).remote()
    keys = zray.KeyedActors(Counter, name="keys", shards=1, durable=True)
    kv.put("runs", runs := (kv.get("runs") or b"") + b".")
    print(len(runs), *zray.get([single.add.remote(), keys[1].add.remote()]))
"""


class Nodes:
    """A head and a second node of release 0.6.0, whose cluster release 0.5.0 has created."""

    def __init__(self, place: Place, first: Path, old: Path) -> None:
        self.place, self.old = place, old
        self.head: dict[str, Any] = {}
        self.start(first, "head")
        self.command(first, "head", "stop")
        self.start(old, "head")
        self.start(old, "other")

    def _run(self, release: Path, program: str, *words: str | Path) -> str:
        env = self.place.env | ({} if release == NEW else {"PYTHONPATH": ""})
        return subprocess.check_output(
            [release / program, *words],
            env=env,
            cwd=self.place.folder,
            stderr=subprocess.STDOUT if program == "python" else None,
            text=True,
            timeout=90,
        )

    def command(self, release: Path, name: str, *words: str) -> str:
        return self._run(release, "zray-node", *words, "--dir", self.place.folder / name)

    def start(self, release: Path, name: str, *options: str) -> None:
        is_head = name.endswith("head")
        role = ("--head",) if is_head else ("--join", self.head["address"])
        report = self.command(release, name, "start", *SMALL, *role, "--keys", "none", *options)
        if is_head:
            self.head = json.loads(report)

    def count(self, release: Path, address: str = "") -> str:
        """Run PROGRAM, and return its counts: the runs, and the calls to an actor and to a key."""
        program = self.place.program(PROGRAM)
        output = self._run(release, "python", program, address or self.head["directory"])
        return output.splitlines()[-1]


@pytest.fixture
def nodes(place: Place, tmp_path: Path) -> Nodes:
    first = last_release.install(tmp_path / "first", last_release.COMMIT_OF_0_5)
    return Nodes(place, first, last_release.install(tmp_path / "old"))


def test_a_running_cluster_refuses_new_nodes_and_drivers_until_its_raise(nodes: Nodes) -> None:
    remote = "zray://" + nodes.head["address"].removeprefix("tcp://")
    assert nodes.count(nodes.old) == "1 1 1"
    with pytest.raises(subprocess.CalledProcessError) as refused:
        nodes.start(NEW, "third")
    assert REMEDY in refused.value.output
    for address in (nodes.head["directory"], remote):
        with pytest.raises(subprocess.CalledProcessError) as refused:
            nodes.count(NEW, address)
        assert REMEDY in refused.value.output

    assert "from 6 to 7" in nodes.command(nodes.old, "head", "cluster-version", "--raise")
    nodes.start(NEW, "third")
    assert nodes.count(NEW) == "2 2 2"


def test_the_directories_and_a_backup_open_after_a_full_stop(nodes: Nodes) -> None:
    assert nodes.count(nodes.old) == "1 1 1"
    nodes.command(nodes.old, "head", "gcs", "backup", "tables.backup")
    assert "version is 6" in nodes.command(nodes.old, "head", "cluster-version")

    running = nodes.old
    for prefix, options in [("", ()), ("restored-", ("--restore", "tables.backup"))]:
        for name in ("other", "head"):
            nodes.command(running, name, "stop")
        nodes.start(running := NEW, f"{prefix}head", *options)
        nodes.start(NEW, f"{prefix}other")
        assert nodes.count(NEW) == "2 2 2"
        assert "from 7 to 8" in nodes.command(NEW, f"{prefix}head", "cluster-version", "--raise")
        assert nodes.count(NEW) == "3 3 3"
