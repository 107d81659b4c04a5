"""A drain and a stop of a node run __zray_stop__, and save what that hook leaves."""

import subprocess
import sys
from pathlib import Path

import pytest

import zray
from tests.cluster.test_stop_hook import ROWS, Export, Joining, Stopping, get

pytestmark = pytest.mark.slow
OPTIONS = {"num_cpus": 0, "max_restarts": -1, "resources": {"slot": 0.01}}


def create(cls, kind, name):
    if kind == "key":
        return zray.KeyedActors(cls, name=name, shards=1, survives="node", **OPTIONS)["a"]
    journal = {} if kind == "plain" else {"recovery": kind, "survives": "node"}
    return zray.remote(cls).options(**OPTIONS, **journal).remote()


@pytest.mark.parametrize("way", ["drain", "sigterm", "stop"])
def test_a_planned_stop_loses_no_accepted_item(cluster, tmp_path, way):
    class Source(Stopping):
        async def use(self, sink):
            self.sink = sink

        async def __zray_stop__(self):
            await super().__zray_stop__()
            rows, self.written = self.written, []
            if rows:
                await self.sink.add.remote(rows)

    class Plain(Stopping):
        async def __zray_stop__(self):
            await super().__zray_stop__()
            if self.written:
                (tmp_path / "plain").write_text(repr(self.written))

    cluster.add_node(num_cpus=1)
    leaving = cluster.add_node(num_cpus=1, resources={"slot": 1})
    zray.init(cluster.address)
    kinds = [(Stopping, "state"), (Stopping, "key"), (Joining, "replay"), (Joining, "key")]
    actors = [create(cls, kind, f"a{at}") for at, (cls, kind) in enumerate(kinds)]
    sources = [create(Source, kind, "source") for kind in ("state", "key")]
    sinks = [create(Stopping, kind, "sink") for kind in ("key", "state")]
    get([source.use.remote(sink) for source, sink in zip(sources, sinks, strict=True)])
    get([each.read.remote() for each in sinks])
    plain, exports = create(Plain, "plain", ""), [create(Export, k, "e") for k in ("state", "key")]
    get([each.add.remote(ROWS) for each in (*actors, *sources, plain)])
    get([each.start.remote(tmp_path / "never") for each in exports])
    cluster.add_node(num_cpus=1, resources={"slot": 1})
    cli = Path(sys.executable).with_name("zray-node")
    command = {
        "drain": [cli, "drain", "self", "--timeout", "60", "--dir", leaving.directory],
        "stop": [cli, "stop", "--dir", leaving.directory],
        "sigterm": ["sh", "-c", f"kill {leaving.pid}; tail --pid {leaving.pid} -f /dev/null"],
    }
    subprocess.run(command[way], stdin=subprocess.DEVNULL, check=True, timeout=90)
    assert get([each.read.remote() for each in actors]) == [ROWS] * len(actors)
    assert get([each.read.remote() for each in exports]) == ["cancelled"] * 2
    assert (tmp_path / "plain").read_text() == repr(ROWS)
    get([each.open.remote() for each in sinks])
    assert get([each.read.remote() for each in sinks]) == [ROWS] * 2
