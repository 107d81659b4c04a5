"""Fails each kind of system call in workers and drivers, one call at a time.

A program uses tasks, actors, gets and puts, with small values and 1 MB arrays. Each operation must
return its value or a typed error, and the same session must then work without errors.
"""

import errno
import json
import subprocess
from collections.abc import Iterator

import pytest

from tests.cluster.nodes import Place, line_of
from tests.faults.injection import Faults
from tests.tiers import sweep
from tests.waiting import wait_until

ANSWER_S = 20
STEPS_MAX = 40

PROGRAM = """
import itertools, json, os, sys, traceback
import numpy, zray

ANSWER_S = float(sys.argv[1])
serial = itertools.count()
LARGE = numpy.arange(1 << 17, dtype=numpy.float64)

@zray.remote
class Actor:
    def __init__(self, number):
        self.number = number

    def add(self, number):
        return self.number + number

    def sum(self, array):
        return float(array.sum())

    def ask(self, function, number):
        return zray.get(function.remote(number), timeout=ANSWER_S)

    def large(self):
        return LARGE * 2

@zray.remote(max_retries=0)
def double(array):
    return array * 2

@zray.remote
def total(array):
    return float(array.sum())

def get(ref):
    return zray.get(ref, timeout=ANSWER_S)

def small_tasks(number):
    @zray.remote
    def fresh(index):
        return number + index
    assert get([fresh.remote(index) for index in range(20)]) == list(range(number, number + 20))

def nested(number):
    actor = Actor.options(num_cpus=0).remote(number)
    assert get(actor.ask.remote(double, 21)) == 42

def actor(number):
    made = Actor.options(num_cpus=0).remote(number)
    assert get([made.add.remote(index) for index in range(5)]) == list(range(number, number + 5))
    assert get(made.sum.remote(LARGE)) == LARGE.sum()
    assert (get(made.large.remote()) == LARGE * 2).all()

def large_task(number):
    assert (get(double.remote(LARGE + number)) == (LARGE + number) * 2).all()

def put(number):
    ref = zray.put(LARGE + number)
    assert (get(ref) == LARGE + number).all()
    assert get(total.remote(ref)) == (LARGE + number).sum()

def is_typed(error):
    if isinstance(error, (zray.exceptions.GetTimeoutError, zray.exceptions.NodeDiedError,
                          zray.exceptions.InternalError)):
        return False
    if isinstance(error, zray.exceptions.TaskError):
        return isinstance(error.cause, MemoryError) or (
            isinstance(error.cause, zray.exceptions.ZrayError) and is_typed(error.cause))
    return isinstance(error, (zray.exceptions.ZrayError, MemoryError))

def init(number):
    zray.init(os.environ["ZRAY_ADDRESS"], log_to_driver=False)

def end(number):
    zray.shutdown()

ROUND = [small_tasks, actor, nested, large_task, put]
for line in sys.stdin:
    told = []
    for step in {"init": [init], "round": ROUND, "end": [end]}[line.strip()]:
        try:
            step(next(serial) * 100)
        except BaseException as error:
            lines = traceback.format_exc() if not is_typed(error) else str(error)
            told.append([step.__name__, is_typed(error), f"{type(error).__name__}: {lines}"])
    print(json.dumps(told), flush=True)
"""

FAULTS = [
    ("socket", errno.EMFILE),
    ("connect", errno.ENOMEM),
    ("accept", errno.ENOMEM),
    ("send", errno.ENOBUFS),
    ("send", errno.EINTR),
    ("receive", errno.ENOMEM),
    ("receive", errno.EINTR),
    ("open", errno.EMFILE),
    ("map", errno.ENOMEM),
    ("room", errno.ENOSPC),
    ("room", errno.EINTR),
    ("watch", errno.ENOMEM),
    ("wait", errno.EINTR),
    ("write", errno.EINTR),
    ("thread", errno.EAGAIN),
]


class Driver:
    """Controls PROGRAM through its stdin."""

    def __init__(self, child: subprocess.Popen[str]) -> None:
        self.child = child
        self.pid = child.pid

    def tell(self, what: str) -> list[list[object]]:
        """Run a command, and return its failures as [name, whether it is typed, error]."""
        self.begin(what)
        return self.result()

    def begin(self, what: str) -> None:
        """Start a command without waiting for it."""
        assert self.child.stdin is not None
        print(what, file=self.child.stdin, flush=True)

    def result(self) -> list[list[object]]:
        """Wait for the command, and return its failures."""
        told: list[list[object]] = json.loads(line_of(self.child))
        return told


@pytest.fixture
def driver(faults: Faults, place: Place) -> Iterator[Driver]:
    """Start a persistent node and a driver, both with fault injection."""
    place.env.update(faults.env)
    place.start()
    yield Driver(place.launch(PROGRAM, str(ANSWER_S)))
    faults.heal()


@pytest.mark.timeout(240)
@pytest.mark.parametrize("process", sweep(["worker", "driver"], in_ci=1))
@pytest.mark.parametrize(("call", "error"), FAULTS, ids=lambda each: str(each))
def test_workers_and_drivers_survive_the_failure_of_any_system_call(
    driver: Driver, faults: Faults, process: str, call: str, error: int
) -> None:
    assert driver.tell("init") == driver.tell("end") == []  # Completes all lazy imports.
    wrong = []
    for step in faults.steps(STEPS_MAX):
        if process == "worker":
            assert driver.tell("init") == []
        where = {"program": "actors zygote"} if process == "worker" else {"pid": driver.pid}
        faults.fail(call, error=error, skip=step, count=1, **where)
        told = driver.tell("init") if process == "driver" else []
        if not told:
            told += driver.tell("round")
        failed = faults.failed
        faults.heal()
        if told and told[0][0] == "init":
            assert driver.tell("init") == []
        after = driver.tell("round")
        wrong += [(step, each) for each in told if not each[1]]
        wrong += [(step, "afterwards", each) for each in after]
        ended = driver.tell("end")
        wrong += [(step, "end", each) for each in ended]
        if not failed:
            break
    assert step, "nothing was tested"
    assert wrong == []


@pytest.mark.parametrize(
    ("call", "error"),
    [
        ("connect", errno.ENOMEM),
        ("accept", errno.EMFILE),
        ("send", errno.ENOBUFS),
        ("receive", errno.ENOMEM),
        ("thread", errno.EAGAIN),
    ],
    ids=lambda each: str(each),
)
def test_workers_retry_during_a_temporary_resource_shortage(
    driver: Driver, faults: Faults, call: str, error: int
) -> None:
    assert driver.tell("init") == []
    faults.fail(call, error=error, program="actors zygote")
    driver.begin("round")
    wait_until(lambda: faults.failed >= 10, 20.0, what="a worker that tries again")
    faults.heal()
    assert driver.result() == []
    assert driver.tell("round") == driver.tell("end") == []
