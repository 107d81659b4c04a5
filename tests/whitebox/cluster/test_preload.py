"""Tests `preload` with a shortened start timeout."""

from tests.cluster.nodes import Place
from tests.cluster.test_preload import drive, imports


def test_a_slow_import_delays_only_the_work_that_needs_it(place: Place) -> None:
    (place.folder / "gate").touch()
    # The import lasts until the task has run, which is longer than this start timeout.
    place.program(
        "import zray.protocol.limits as limits; limits.WORKER_START_TIMEOUT_S = 2.0",
        "sitecustomize.py",
        "site",
    )
    place.env["PYTHONPATH"] = str(place.folder / "site")
    drive(
        place,
        """
        zray.init(num_cpus=2, preload=["my_sim"])
        needs = zray.remote(lambda: __import__("my_sim").VERSION).remote()
        actor = Probe.remote()
        assert zray.get(zray.remote(lambda: 5).remote(), timeout=40) == 5
        assert not zray.wait([needs], timeout=3)[0]
        os.remove("gate")
        assert zray.get([needs, actor.run.remote(lambda sim: sim.VERSION)], timeout=40) == [1, 1]
        log = open(os.path.join(zray.init(ignore_reinit_error=True).address, "node.log")).read()
        assert "did not start" not in log, log
        """,
    )
    assert imports(place) == 1
