"""Tests a persistent node across driver deaths, node restarts and concurrent drivers."""

import os
import signal
from typing import Any

import pytest

from tests.cluster.nodes import Place, line_of
from tests.kernel import EXPOSES_EXIT_STATUS
from tests.tiers import sweep
from tests.waiting import wait_until


def _idle(place: Place) -> dict[str, Any] | None:
    """Return the node's status if it has no drivers and holds nothing, else None."""
    status: dict[str, Any] = place.ask()
    busy = (
        status["drivers"]
        or status["actor_counts"]
        or status["object_counts"]["objects"]
        or status["store"]["used_bytes"]
        or status["gcs"]["ledgers"]
        or status["scheduler"]["queued_tasks"]
        or status["scheduler"]["running_tasks"]
        or set(status["scheduler"]["workers"]) != {"idle"}
    )
    free = status["resources"]["available"] == status["resources"]["total"]
    return status if free and not busy else None


def _ends(place: Place) -> list[str]:
    """Return the states of all jobs, sorted."""
    return sorted(job["state"] for job in place.ask("jobs"))


HEAVY = """
    import threading
    import numpy, zray
    zray.init()

    @zray.remote
    def forever(array):
        threading.Event().wait()

    @zray.remote(num_cpus=0)
    class Parent:
        def spawn(self):
            self.child = forever.remote(numpy.zeros(100_000))
            return zray.get(self.child)

    array = zray.put(numpy.ones(1_000_000))
    parents = [Parent.options(name=f"p{i}").remote() for i in range(2)]
    calls = [parent.spawn.remote() for parent in parents]
    waiting = [forever.remote(array) for _ in range(1000)]
    print("ready", flush=True)
    zray.get(waiting)
"""


SPAWNS = """
    import zray
    zray.init()

    @zray.remote
    def nothing():
        pass

    @zray.remote(num_cpus=0)
    def spawn():
        while True:
            zray.get([nothing.remote() for _ in range(20)])

    spawning = [spawn.remote() for _ in range(2)]
    print("ready", flush=True)
    zray.get(spawning)
"""


@pytest.mark.long
def test_tasks_submitted_after_the_death_of_their_driver_leave_no_lineage_log(
    place: Place,
) -> None:
    """Regression: worker messages that came after the driver's exit recreated the lineage log."""
    place.start()
    for _ in range(5):
        child = place.launch(SPAWNS)
        assert line_of(child) == "ready"
        before = place.ask()["gcs"]["ledger_records"]
        wait_until(lambda: place.ask()["gcs"]["ledger_records"] > before + 20)  # noqa: B023
        child.kill()
        child.wait()
        wait_until(lambda: _idle(place), what="an idle node")


MADE_IN_A_TASK = """
    import zray
    zray.init()

    @zray.remote
    class Keeper:
        def keep(self, handle):
            self.handle = handle

    @zray.remote
    def make_two():
        one, other = Keeper.remote(), Keeper.remote()
        zray.get([one.keep.remote(other), other.keep.remote(one)])

    zray.get(make_two.remote())
    print(zray.get_runtime_context().get_job_id())
"""


def test_actors_created_by_tasks_exit_with_the_job(place: Place) -> None:
    """The two actors hold each other's handles, so only the end of the job can stop them."""
    place.start("--num-cpus", "4")
    job = place.drive(MADE_IN_A_TASK).strip()
    wait_until(lambda: _idle(place), what="an idle node")
    assert [(row["job_id"], row["state"]) for row in place.ask("actors")] == [(job, "DEAD")] * 2


def test_a_killed_driver_leaves_nothing_on_the_node(place: Place) -> None:
    place.start()
    for _ in range(2):
        child = place.launch(HEAVY)
        assert line_of(child) == "ready"
        wait_until(lambda: place.ask()["scheduler"]["queued_tasks"] > 0)
        child.kill()
        child.wait()
        wait_until(lambda: _idle(place), what="an idle node")
    states = [job["state"] for job in place.ask("jobs")]
    assert states == ["failed", "failed"]
    sockets = {path.name for path in place.node.iterdir() if path.is_socket()}
    workers = {row["worker"] for row in place.ask("workers")}
    assert {name.removesuffix(".e") for name in sockets} - workers == {"node", "node.sock"}
    assert (
        place.drive("""
    import zray
    zray.init()

    @zray.remote
    def add(x, y):
        return x + y

    print(zray.get(add.remote(1, 2), timeout=10))
    """)
        == "3\n"
    )
    wait_until(lambda: _idle(place), what="an idle node")
    wait_until(lambda: _ends(place) == ["failed", "failed", "succeeded"])
    place.launch("import sys, zray; zray.init(); sys.exit(3)").wait()
    place.launch("import zray; zray.init(); raise SystemExit").wait()
    failed = 3 if EXPOSES_EXIT_STATUS else 2
    wait_until(lambda: _ends(place) == ["failed"] * failed + ["succeeded"] * (5 - failed))


COUNTER = """
    import sys, zray
    zray.init(namespace="shop")

    @zray.remote(num_cpus=0)
    class Counter:
        def __init__(self):
            self.count = 0
        def add(self):
            self.count += 1
            return self.count
"""


@pytest.mark.quick
def test_a_detached_actor_outlives_its_driver_with_its_state(place: Place) -> None:
    place.start()
    child = place.launch(
        COUNTER
        + """
    counter = Counter.options(name="visits", lifetime="detached").remote()
    mortal = Counter.options(name="mortal").remote()
    print(zray.get([counter.add.remote(), mortal.add.remote()]), flush=True)
    sys.stdin.read()
    """
    )
    assert line_of(child) == "[1, 1]"
    child.kill()
    child.wait()
    wait_until(lambda: place.ask()["actor_counts"] == {"ALIVE": 1})
    out = place.drive("""
    import zray
    zray.init(namespace="elsewhere")
    counter = zray.get_actor("visits", namespace="shop")
    print(zray.get(counter.add.remote(), timeout=10))
    for name, namespace in (("mortal", "shop"), ("visits", None)):
        try:
            zray.get_actor(name, namespace=namespace)
        except ValueError as error:
            print(type(error).__name__)
    """)
    assert out.split() == ["2", "ActorNotFoundError", "ActorNotFoundError"]
    out = place.drive(
        COUNTER
        + """
    counter = Counter.options(name="visits", lifetime="detached", get_if_exists=True).remote()
    print(zray.get(counter.add.remote(), timeout=10))
    zray.kill(counter)
    """
    )
    assert out == "3\n"
    wait_until(lambda: _idle(place), what="an idle node")


KV = """
    import sys, zray
    from zray.util import kv
    zray.init()

"""


@pytest.mark.parametrize(
    ("last", "state"),
    sweep(
        [
            ("raise ValueError(7)", "failed"),
            ("with zray.init('auto', ignore_reinit_error=True): sys.exit(7)", "failed"),
            ("with zray.init('auto', ignore_reinit_error=True): sys.exit()", "succeeded"),
            ("zray.shutdown()", "succeeded"),
        ],
        in_ci=1,
        rows=True,
    ),
)
def test_the_job_state_reflects_how_the_program_exited(place: Place, last: str, state: str) -> None:
    place.start()
    place.program(f"import sys\nimport zray\nzray.init('auto')\n{last}\n", "last.py")
    place.run("run", "last.py")
    wait_until(lambda: [job["state"] for job in place.ask("jobs")] == [state], what=state)


@pytest.mark.parametrize("end", ["stop", "kill"])
def test_gcs_tables_survive_a_node_restart(place: Place, end: str) -> None:
    first = place.start()
    place.drive(
        KV
        + """
    @zray.remote(num_cpus=0)
    class Actor:
        def call(self):
            return 1

    actor = Actor.options(name="name", lifetime="detached", namespace="n").remote()
    zray.get(actor.call.remote())
    kv.put(b"key", b"value", namespace="space")
    """
    )
    # The state comes from the exit status, which arrives a little later.
    wait_until(lambda: _ends(place) == ["succeeded"])
    if end == "stop":
        assert place.run("stop", "--dir", str(place.node)).returncode == 0
    else:
        os.kill(first["pid"], signal.SIGKILL)
    place.await_no_process()
    second = place.start()
    assert second["node"] != first["node"]
    out = place.drive(
        KV
        + """
    print(kv.get(b"key", namespace="space"))

    @zray.remote(num_cpus=0)
    class Actor:
        def call(self):
            return 2

    # The actor died with its node, so its name is free.
    actor = Actor.options(name="name", lifetime="detached", namespace="n").remote()
    print(zray.get(actor.call.remote(), timeout=10))
    """
    )
    assert out == "b'value'\n2\n"
    wait_until(lambda: _ends(place) == ["succeeded", "succeeded"])
    assert {actor["state"] for actor in place.ask("actors")} == {"DEAD", "ALIVE"}


IMPORTER = """
    import sys, zray
    import recipe
    zray.init()

    @zray.remote
    def cook():
        return recipe.NAME

    @zray.remote
    def nested():
        return zray.get(cook.remote())

    @zray.remote(num_cpus=0)
    class Cook:
        def cook(self):
            import recipe
            return recipe.NAME, zray.get(nested.remote())

    found = zray.get([cook.remote(), nested.remote()], timeout=20)
    shared = Cook.options(isolation="shared", num_cpus=None).remote()
    actors = [Cook.remote(), shared]
    found += [name for actor in actors for name in zray.get(actor.cook.remote(), timeout=20)]
    print(found, flush=True)
    if "stay" in sys.argv:
        sys.stdin.read()
"""


def test_workers_import_modules_from_the_driver_of_each_task(place: Place) -> None:
    """Two concurrent drivers have modules with the same name, and one of them edits its module."""
    place.start()
    place.program("NAME = 'soup'\n", "recipe.py", "first")
    place.program("NAME = 'cake'\n", "recipe.py", "second")
    soup = place.launch(IMPORTER, "stay", folder="first")
    assert line_of(soup) == str(["soup"] * 6)
    assert place.drive(IMPORTER, folder="second") == f"{['cake'] * 6}\n"
    place.program("NAME = 'tart, with salt'\n", "recipe.py", "second")
    assert place.drive(IMPORTER, folder="second") == f"{['tart, with salt'] * 6}\n"
    soup.kill()
    soup.wait()
    wait_until(lambda: _idle(place), what="an idle node")


def test_output_goes_to_the_driver_of_the_job_and_to_the_log(place: Place) -> None:
    place.start()
    talker = """
    import sys, zray
    zray.init()

    @zray.remote
    def say(word):
        print(word)

    zray.get(say.remote(sys.argv[1]))
    """
    listener = place.launch("""
    import sys, zray
    zray.init()
    print("here", flush=True)
    print(sys.stdin.readline())
    """)
    assert line_of(listener) == "here"
    out = place.drive(talker, "hello")
    assert [line.split(") ")[-1] for line in out.splitlines() if line.startswith("(say ")] == [
        "hello"
    ]
    heard, _err = listener.communicate("over\n", timeout=20)
    assert heard == "over\n\n"
    logged = place.run("logs", "--dir", str(place.node))
    assert logged.stdout.rstrip().endswith(") hello")
    assert " has ended" not in place.run("logs", "--node", "--dir", str(place.node)).stdout


def test_a_killed_node_is_reported_to_its_drivers_and_its_workers_exit(place: Place) -> None:
    report = place.start()
    child = place.launch(
        HEAVY.replace(
            "zray.get(waiting)",
            """
    try:
        zray.get(waiting)
    except zray.exceptions.NodeDiedError as error:
        print("died", flush=True)
    """,
        )
    )
    assert line_of(child) == "ready"
    wait_until(lambda: len(place.processes()) >= 4)
    os.kill(report["pid"], signal.SIGKILL)
    assert line_of(child) == "died"
    _out, err = child.communicate(timeout=20)
    assert child.returncode == 0, err
    place.await_no_process()
    # status reports that the node is gone, and a new node can reuse its directory.
    assert place.run("status", "--dir", str(place.node)).returncode == 3
    place.start()
    assert place.drive("import zray; print(zray.get(zray.put(1)))") == "1\n"


def test_sigterm_ends_a_node_and_all_its_processes(place: Place) -> None:
    report = place.start()
    child = place.launch(HEAVY)
    assert line_of(child) == "ready"
    os.kill(report["pid"], signal.SIGTERM)
    place.await_no_process()
    _out, err = child.communicate(timeout=20)
    assert "NodeDiedError" in err
    assert not [path for path in place.node.iterdir() if path.is_socket()]
    assert "SIGTERM" in (place.node / "node.log").read_text()


def test_a_driver_that_floods_the_node_does_not_starve_another(place: Place) -> None:
    place.start()
    flood = place.launch("""
    import time, zray
    zray.init()

    @zray.remote
    def step(item):
        end = time.perf_counter() + 0.005
        while time.perf_counter() < end:
            pass

    refs = [step.remote(i) for i in range(20_000)]
    print("flooding", flush=True)
    zray.get(refs)
    """)
    assert line_of(flood) == "flooding"
    wait_until(lambda: place.ask()["scheduler"]["queued_tasks"] > 1000)
    out = place.drive("""
    import zray
    zray.init()

    @zray.remote
    def quick(x):
        return x

    print(zray.get([quick.remote(i) for i in range(3)], timeout=15))
    """)
    assert out == "[0, 1, 2]\n"
    assert place.ask()["scheduler"]["queued_tasks"] > 0, (
        "the flood ended too early, so the test proves nothing"
    )
