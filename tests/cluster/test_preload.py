"""Tests `preload`: workers that are forked from a template process."""

import importlib.util
import textwrap

import pytest

import zray
import zray.testing
from tests.cluster.nodes import Place
from tests.leases import DEFAULT_LEASE_S
from tests.tiers import sweep
from tests.waiting import wait_until
from zray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

SIM = """
import logging, os, random, time
import numpy

with open(os.path.join(os.path.dirname(__file__), "imports"), "a") as file:
    file.write("x")
while os.path.exists(os.path.join(os.path.dirname(__file__), "gate")):
    time.sleep(0.01)
logging.basicConfig(level="INFO")
IMPORTER, VERSION, SETTING = os.getpid(), 1, os.environ.get("SETTING")
UNSEEDED = random.Random(), numpy.random.default_rng(), numpy.random.RandomState()
SEEDED = random.Random(7), numpy.random.default_rng(7), numpy.random.RandomState(7)
"""
PROBE = """
import os, random, signal, sys, time
import numpy, psutil, zray

@zray.remote(num_cpus=0)
class Probe:
    def run(self, function):
        return function(__import__("my_sim"))

def in_new_actors(function, count=3, **options):
    actors = [Probe.options(**options).remote() for _ in range(count)]
    return zray.get([each.run.remote(function) for each in actors], timeout=40)
"""


def drive(place: Place, program: str, sim: str = SIM, *, embedded: bool = True) -> str:
    """Run a driver beside the module my_sim, and return its stderr."""
    place.program(sim, "my_sim.py")
    child = place.launch(PROBE + textwrap.dedent(program), embedded=embedded)
    out, err = child.communicate(timeout=55)
    assert child.returncode == 0, out + err
    return err


def imports(place: Place) -> int:
    return len((place.folder / "imports").read_text())


@pytest.mark.quick
def test_workers_share_one_import_but_no_random_numbers(place: Place) -> None:
    err = drive(
        place,
        """
        zray.init(num_cpus=1, preload=["my_sim"])
        def draw(sim):
            sim.logging.info("a handler from the import")
            generators = (random, numpy.random, *sim.UNSEEDED, sim.UNSEEDED[1].spawn(1)[0])
            return [each.random() for each in generators], [each.random() for each in sim.SEEDED]
        unseeded, seeded = zip(*in_new_actors(draw))
        assert len({value for row in unseeded for value in row}) == 3 * 6, unseeded
        expected = random.Random(7), numpy.random.default_rng(7), numpy.random.RandomState(7)
        assert list(seeded) == [[each.random() for each in expected]] * 3
        assert zray.get(zray.remote(lambda: "my_sim" in sys.modules).remote())
        assert zray.get_runtime_context().runtime_env == {"preload": ["my_sim"]}
        """,
    )
    assert imports(place) == 1
    assert "a handler from the import" in err
    place.await_no_process()


@pytest.mark.parametrize(
    ("code", "hazard"),
    sweep(
        [
            ("import threading; threading.Timer(600, int).start()", "starts threads"),
            ("DATA = open(__file__)", "my_sim.py open"),
            ("import socket; LINK = socket.socketpair()", "opens a socket"),
            (
                "import sys, unittest.mock as mock; sys.modules['torch'] = mock.Mock()",
                "initialises CUDA",
            ),
        ],
        in_ci=1,
        rows=True,
    ),
)
def test_a_module_that_cannot_be_forked_is_imported_by_each_worker(place, code, hazard) -> None:
    program = """
        zray.init(num_cpus=1, preload=["my_sim"])
        assert in_new_actors(lambda sim: sim.IMPORTER == os.getpid(), 2) == [True, True]
    """
    err = drive(place, program, SIM + code)
    assert err.count("preload has no effect, because the import of my_sim") == 1
    assert hazard in err


@pytest.mark.parametrize(
    "code", sweep(["1 / 0", "import no_such_thing", "raise SystemExit(3)"], in_ci=1)
)
def test_a_failed_import_is_an_error_that_names_the_module(place: Place, code: str) -> None:
    program = """
        zray.init(num_cpus=1, preload=["json", "my_sim"])
        try:
            zray.get(zray.remote(lambda: "my_sim" in sys.modules).remote(), timeout=40)
        except zray.exceptions.RuntimeEnvSetupError as error:
            assert "the module my_sim of preload could not be imported" in str(error), error
        else:
            raise AssertionError("no error")
    """
    drive(place, program, code)


def test_a_killed_template_or_worker_is_replaced(place: Place) -> None:
    drive(
        place,
        """
        zray.init(num_cpus=1, preload=["my_sim"])
        actor = Probe.options(max_restarts=1, max_task_retries=1).remote()
        pids = lambda sim: (sim.IMPORTER, os.getpid())
        before = zray.get(actor.run.remote(pids))
        for pid in before:
            os.kill(pid, signal.SIGKILL)
        template, worker = zray.get(actor.run.remote(pids), timeout=40)
        assert len({*before, template, worker}) == 4
        """,
    )
    place.await_no_process()


@pytest.mark.long
def test_the_import_sees_the_runtime_env(place: Place) -> None:
    place.program(SIM.replace("1, os.environ", "2, os.environ"), "my_sim.py", "shipped")
    drive(
        place,
        """
        zray.init(num_cpus=1, preload=["my_sim"])
        seen = lambda sim: (sim.VERSION, sim.SETTING, sim.IMPORTER)
        # This variable needs a new interpreter, in which numpy has fork-safe threads.
        for variables in ({"SETTING": "a"}, {"SETTING": "b", "OMP_NUM_THREADS": "2"}):
            ((version, setting, _),) = set(in_new_actors(seen, runtime_env={"env_vars": variables}))
            assert (version, setting) == (1, variables["SETTING"])
        rows = in_new_actors(seen, 4, runtime_env={"working_dir": "shipped"})
        assert {row[0] for row in rows} == {2}
        assert len({row[2] for row in rows}) <= 2, "the first worker fetches, the others are forked"
        """,
    )


@pytest.mark.parametrize(
    "read",
    sweep(
        [
            "os.environ[NAME]",
            "c.CFUNCTYPE(c.c_char_p)(('getenv', c.CDLL(None)))(NAME.encode()).decode()",
        ],
        in_ci=1,
    ),
)
def test_an_import_never_sees_the_devices_or_the_rank_of_another_worker(place, read) -> None:
    program = """
        zray.init(num_cpus=1, num_gpus=2, preload=["my_sim"])
        def ranks(**variables):
            envs = [{"env_vars": {"RANK": rank, **variables}} for rank in "01"]
            actors = [Probe.options(num_gpus=1, runtime_env=env).remote() for env in envs]
            seen = lambda sim: (sim.READ, os.environ[sim.NAME], os.environ["RANK"], sim.IMPORTER)
            rows = zray.get([each.run.remote(seen) for each in actors], timeout=40)
            read, actual, rank, importers = zip(*rows)
            assert (read, rank) == (actual, ("0", "1")), rows
            return len(set(importers))
        assert ranks() == 1
        assert ranks(SETTING="RANK") == ranks(SETTING="CUDA_VISIBLE_DEVICES") == 2
    """
    err = drive(place, program, f"{SIM}import ctypes as c; NAME = SETTING or 'PATH'; READ = {read}")
    assert err.count("the import of my_sim reads CUDA_VISIBLE_DEVICES") == 1


@pytest.mark.long
def test_a_template_ends_with_its_job(place: Place) -> None:
    place.start()
    (place.folder / "zray.toml").write_text('preload = ["my_sim"]')
    program = "open('pid', 'w').write(str(*set(in_new_actors(lambda sim: sim.IMPORTER))))"
    drive(place, program, embedded=False)
    template = int((place.folder / "pid").read_text())
    wait_until(lambda: template not in [each.pid for each in place.processes()])


@pytest.mark.long
def test_a_node_preloads_for_all_jobs_but_never_serves_stale_code(place: Place) -> None:
    place.program(SIM, "my_sim.py")
    assert "no module nothing" in place.run("start", "--preload", "json,nothing").stderr
    place.start("--preload", "my_sim")
    check = PROBE + "print(*set(in_new_actors(lambda sim: (sim.VERSION, sim.IMPORTER), 4)))"
    wait_until(lambda: place.drive(check).count("(") == 1, 40)
    first = place.drive(check)
    preloading = place.program(check)
    assert place.run("run", "--preload", "my_sim", str(preloading)).stdout == first
    place.program(SIM.replace("1, os.environ", "2, os.environ"), "my_sim.py", "other")
    versions = PROBE + "print(set(in_new_actors(lambda sim: sim.VERSION)))"
    assert place.drive(versions, folder="other") == "{2}\n"
    place.program(SIM.replace("1, os.environ", "333, os.environ"), "my_sim.py")
    assert place.drive(versions) == "{333}\n"


@pytest.mark.long
@pytest.mark.slow
def test_work_waits_on_its_preferred_node_for_the_import(tmp_path, monkeypatch) -> None:
    (tmp_path / "slow_sim.py").write_text("import time; time.sleep(1.5)")
    monkeypatch.syspath_prepend(tmp_path)

    @zray.remote(num_cpus=1)
    class Where:
        def node(self):
            import sys

            return zray.get_runtime_context().get_node_id(), "slow_sim" in sys.modules

    with zray.testing.Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        cluster.add_node(num_cpus=2)
        cluster.add_node(num_cpus=2)
        with zray.init(cluster.address, preload=["slow_sim"]):
            nodes = [row["NodeID"] for row in zray.nodes()]
            strategies = [NodeAffinitySchedulingStrategy(each, soft=True) for each in nodes]
            actors = [Where.options(scheduling_strategy=each).remote() for each in strategies]
            places = zray.get([each.node.remote() for each in actors], timeout=40)
            assert places == [(each, True) for each in nodes]


@pytest.mark.long
def test_the_driver_suggests_preload_once(place: Place) -> None:
    program = """
        zray.init(num_cpus=1)
        in_new_actors(lambda sim: None, 1)
        in_new_actors(lambda sim: None, 1, runtime_env={"env_vars": {"OWN_TEMPLATE": "1"}})
        print("one worker", file=sys.stderr, flush=True)
        in_new_actors(lambda sim: None)
    """
    before, after = drive(place, program, "import time; time.sleep(1.6)").split("one worker")
    assert "preload" not in before
    assert after.count('zray.init(preload=["my_sim"])') == 1


@pytest.mark.slow
def test_the_driver_does_not_suggest_a_module_that_its_node_still_preloads(place: Place) -> None:
    sim = "import sys, time; time.sleep(600 if 'the_job' not in sys.modules else 1.6)"
    place.program(sim, "my_sim.py")
    place.program("", "the_job.py")
    place.start("--preload", "my_sim")
    program = """
        @zray.remote
        def work():
            import the_job, my_sim
        zray.get([work.remote(), work.remote()])
    """
    assert "preload" not in drive(place, program, sim, embedded=False)


@pytest.mark.parametrize("value", [["a b"], [3], "torch,", ["__main__"], 5])
def test_preload_must_name_modules(value) -> None:
    with pytest.raises(zray.exceptions.OptionError, match="preload"):
        zray.init(address="local", preload=value)


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch")
def test_torch_has_its_own_weights_and_follows_num_cpus(place: Place) -> None:
    program = """
        zray.init(num_cpus=2, preload=["my_sim"])
        weights = in_new_actors(lambda sim: sim.torch.nn.Linear(1, 1).weight.item(), 8)
        assert len(set(weights)) == 8
        threads = zray.remote(lambda: (__import__("my_sim").torch.get_num_threads(), os.getpid()))
        counts = [1, 2, 1, 1, 2]
        rows = [zray.get(threads.options(num_cpus=count).remote()) for count in counts]
        assert [count for count, _pid in rows] == counts
        assert len({pid for _count, pid in rows}) < len(rows)
    """
    drive(place, program, SIM + "import torch")
    assert imports(place) == 1


@pytest.mark.long
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch")
def test_torch_follows_num_cpus_without_preload(place: Place) -> None:
    program = """
        import torch
        zray.init(num_cpus=2)
        threads = zray.remote(lambda: torch.get_num_threads())
        counts = [1, 2, 1]
        assert [zray.get(threads.options(num_cpus=each).remote()) for each in counts] == counts
    """
    drive(place, program)
