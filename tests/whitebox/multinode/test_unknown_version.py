"""A node that restarts before the GCS does not know the cluster version, and must not guess it."""

import subprocess

import pytest

from tests.cluster.nodes import COMMAND, line_of
from tests.multinode.forwarder import free_port
from tests.multinode.test_voters import SMALL, start

PROGRAM = """
    import sys, zray
    from zray.protocol import version

    class Chat:
        def __init__(self, _key=None):
            self.lines = zray.StoredList()

        def say(self):
            self.lines.append("hello")
            return self.lines[-1]

    class Reading(Chat):
        @zray.method(read_only=True)
        def view(self):
            return len(self.lines)

    class Model:
        def say(self):
            return "".join(zray.step(lambda: (each for each in "hello")))

    def open_actor(feature):
        if feature == "generator":
            return zray.remote(recovery="state")(Model).remote()
        if feature == "read_only":
            return zray.KeyedActors(Reading, name=feature, shards=1)[1]
        return zray.KeyedActors(Chat, name=feature, shards=1, request_ttl=60)[1]

    while True:
        try:
            zray.init()
            break
        except zray.errors.NodeStartError:
            pass
    print("known" if version.is_known() else "unknown", flush=True)
    print(zray.get(open_actor(sys.argv[1]).say.remote(), timeout=60))
"""


@pytest.mark.slow
def test_new_features_wait_for_the_gcs_after_a_full_stop(place):
    head = "--head", "--keys", "none", "--port", str(free_port())
    join = "--join", start(place, "head", *head)["address"], "--keys", "none"
    start(place, "node", *join)
    for name in ("head", "node"):
        assert place.run("stop", "--dir", str(place.folder / name)).returncode == 0

    command = [*COMMAND, "start", "--dir", str(place.node), *SMALL, *join]
    with subprocess.Popen(command, env=place.env, stdout=subprocess.DEVNULL) as starting:
        drivers = [place.launch(PROGRAM, each) for each in ("read_only", "ttl", "generator")]
        assert [*map(line_of, drivers)] == ["unknown"] * len(drivers)
        start(place, "head", *head)
    assert starting.returncode == 0
    for driver in drivers:
        out, err = driver.communicate(timeout=90)
        assert (driver.returncode, out) == (0, "hello\n"), err
