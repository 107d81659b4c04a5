"""Globals last in a worker: those of a remote function, of a Pool and of an Executor."""

import gc
import os
import random
from importlib.util import find_spec

import pytest

import zray
from tests.leases import DEFAULT_LEASE_S
from zray.testing import Cluster

LOCAL = {"ZRAY_ADDRESS": "local"}
START = """
import collections, concurrent.futures, dataclasses, enum, functools, multiprocessing, sys
import threading
import numpy as np, zray, zray.util.executor, zray.util.multiprocessing

FORK = multiprocessing.get_context("fork")
STANDARD, OURS = {
    "Pool": (FORK.Pool, zray.util.multiprocessing.Pool),
    "Executor": (
        functools.partial(concurrent.futures.ProcessPoolExecutor, mp_context=FORK),
        zray.util.executor.Executor,
    ),
}[sys.argv[1]]
"""
STATEFUL = """
rng, SEEN, TABLE = np.random.default_rng(1), collections.defaultdict(lambda: 0), np.zeros(100_000)
CALLS, CLIENTS, MISSING = 0, {}, object()

class Colour(enum.Enum):
    RED = 1

@dataclasses.dataclass
class Walker:
    scale: float
    colour: Colour = Colour.RED
    steps, history = 0, []

    def step(self, _item=None):
        Walker.steps += 1
        self.history.append(1)
        return self.scale * rng.random(), self.steps, len(self.history), self.colour is Colour.RED

@functools.cache
def fib(n):
    global CALLS
    CALLS += 1
    return n if n < 2 else fib(n - 1) + fib(n - 2)

def uniform(_item, scale=MISSING):
    return rng.random() * (1 if scale is MISSING else scale)

def normal(item):
    SEEN[item % 2] += 1
    TABLE[item] += 1
    return rng.normal(), dict(SEEN), TABLE.sum()

def cached(item, earlier=[]):
    earlier.append(item)
    return fib(10 + item), CALLS, len(earlier)

def connect(_item):
    was_open = bool(CLIENTS)
    CLIENTS.setdefault("lock", threading.Lock())
    return was_open

def walk(walker):
    return walker.step(), walker

FUNCTIONS = uniform, normal, cached, connect, functools.partial(uniform, scale=5), Walker(2).step
for new_pool in STANDARD, OURS, OURS:
    if new_pool is OURS:
        zray.init(num_cpus=1, ignore_reinit_error=True)
    with new_pool(1) as pool:
        print([
            [[*pool.map(each, range(4), chunksize=size)] for each in FUNCTIONS]
            + [*pool.map(walk, [Walker(3)] * 3, chunksize=size)]
            for size in (1, 2)
        ])
"""
KINDS = pytest.mark.parametrize("kind", ["Pool", "Executor"])
REFUSED = """
def refused(pool, function, item=1):
    try:
        list(pool.map(function, [item]))
    except zray.exceptions.UserError as error:
        return str(error).split("'")[1]

def run(function, item=1):
    return next(iter(pool.map(function, [item])))
"""


@KINDS
def test_a_worker_has_the_state_that_it_has_in_the_standard_library(place, kind):
    out, err = place.launch(START + STATEFUL, kind, env=LOCAL).communicate(timeout=90)
    assert not err
    standard, first, second = out.splitlines()
    assert first == second == standard


INITIALIZED = """
import pickle

CONFIG = {"scale": 1}

class Model:
    calls = 0

    def __init__(self, config):
        self.config = config

    def predict(self, item):
        Model.calls += 1
        return item * self.config["scale"] + OFFSET, self.calls

    @staticmethod
    def offset(_item):
        return OFFSET

MODEL = Model(CONFIG)

def configure(scale):
    global OFFSET
    CONFIG["scale"], OFFSET = scale, 5

def predict(item):
    return MODEL.predict(item)

def apply(function, item):
    return function(item)

def same(item):
    return pickle.loads(pickle.dumps(item)).config, item

def is_part(item, _other):
    return item is _other

for new_pool in STANDARD, OURS:
    if new_pool is OURS:
        zray.init(num_cpus=1)
    with new_pool(1, configure, (10,), int(sys.argv[2]) or None) as pool:
        config, returned = pool.apply(same, (MODEL,))
        assert type(returned) is Model and Model.calls == 0
        print(
            config,
            pool.map(predict, range(3), 1),
            pool.map(Model({"scale": 2}).predict, range(2), 1),
            pool.starmap(apply, [(predict, 1), (Model.offset, 1)], 1),
            pool.apply(apply, kwds={"function": predict, "item": 2}),
            [*pool.imap(functools.partial(apply, predict), range(2))],
            pool.apply(functools.partial(is_part, MODEL), (MODEL,)),
        )
"""


@pytest.mark.parametrize("tasks_per_child", ["0", "2"])
def test_all_code_sees_the_changes_of_the_initializer(place, tasks_per_child):
    standard, ours = place.drive(
        START + INITIALIZED, "Pool", tasks_per_child, env=LOCAL
    ).splitlines()
    assert ours == standard


CHANGES = """
CELL = '''
RATE, SETTINGS, TABLE, ORDER = 1, {"scale": 1}, np.zeros(100_000), {"a": 1, "b": 2}

@dataclasses.dataclass
class Job:
    note: str = dataclasses.field(compare=False)
    limit = 1

    def cost(self):
        return self.limit * TAX

JOB, TAX = Job("first"), 1

def helper(item, factor=1):
    return item * factor

def work(item):
    return helper(item) * RATE * SETTINGS["scale"], TABLE[0], JOB.note, JOB.cost(), [*ORDER]
'''
zray.init(num_cpus=1)
for change in [
    "RATE = 2",
    "SETTINGS['scale'] = 2",
    "TABLE[-1] = 1",
    "ORDER = {'b': 2, 'a': 1}",
    "JOB.note = 'second'",
    "Job.limit = 2",
    "TAX = 2",
    "def helper(item, factor=2): return item * factor",
    "def work(item): return 0",
    "RATE, SETTINGS, UNUSED = 1, {'scale': 1}, 2",
    "\\n\\ndef helper(item, factor=1): return item * factor",
]:
    exec(CELL)
    with OURS(1) as pool:
        before = run(work)
        exec(change)
        print(name := refused(pool, work), end=" ")
        assert name or run(work) == before
        assert run(abs, -1) == 1
    with OURS(1) as pool:
        assert run(work) == work(1)
"""


@KINDS
def test_a_change_of_the_driver_raises_until_it_has_a_new_pool(place, kind):
    names = place.drive(START + REFUSED + CHANGES, kind, env=LOCAL)
    assert names == "RATE SETTINGS TABLE ORDER JOB JOB TAX helper work None None "


LATER = """
CONFIG, ROWS = {"scale": 1}, [1]

class Model:
    def __init__(self, config):
        self.config = config

    def predict(self):
        return self.config["scale"] * RATE

def scale(_item):
    return CONFIG["scale"]

def predict(_item):
    return MODEL.config["scale"]

def count(_item):
    return len(ROWS)

def late(_item):
    return LATE

def locked(_item):
    return SHARED, LOCK

def shared(_item):
    return SHARED

zray.init(num_cpus=1)
RATE = 1
with OURS(1) as pool:
    assert run(scale) == 1
    CONFIG["scale"] = 2
    MODEL = Model(CONFIG)
    assert refused(pool, predict) == "CONFIG", "the memo has the old dict"
    assert run(count) == 1, "this function shares nothing with the changed global"
    CONFIG["scale"] = 1
    assert run(predict) == 1

    assert run(Model.predict, MODEL) == run(lambda item: item * RATE) == 1
    RATE = 2
    assert refused(pool, lambda item: item * RATE) == "RATE"
    assert refused(pool, operator.methodcaller("predict"), Model({"scale": 1})) == "RATE"
    assert run(functools.partial(lambda rate, item: item * rate, RATE)) == 2
    RATE = 1

    try:
        run(late)
    except NameError:
        LATE = 3
    assert run(late) == 3

    SHARED, LOCK = [[4]], threading.Lock()
    try:
        run(locked)
    except zray.exceptions.SerializationError as error:
        assert "LOCK" in str(error), error
        print(run(shared), run(scale))

    class Model(Model):
        pass
    assert refused(pool, type, Model({})) == "Model"
"""


@KINDS
def test_a_later_function_gets_no_outdated_object_and_a_refusal_breaks_nothing(place, kind):
    program = START + "import operator" + REFUSED + LATER
    assert place.drive(program, kind, env=LOCAL) == "[[4]] 1\n"


REFS = """
SEEN = []

class Counter:
    total = 0

    def add(self, amount=1):
        Counter.total += amount
        SEEN.append(amount)
        return self.total, len(SEEN)

def add(counter, *, amount=1, refs=()):
    return Counter.add(zray.get(refs[0]) if refs else counter, amount)

zray.init(num_cpus=1)
ref, task = zray.put(Counter()), zray.remote(add)
with OURS(1) as first, OURS(1) as second:
    for pool in first, second, first:
        print(
            pool.submit(add, ref, amount=zray.put(2)).result(),
            pool.submit(add, None, refs=[ref]).result(),
        )
        zray.get(task.remote(Counter(), amount=100))
"""


def test_refs_and_other_tasks_leave_an_executor_its_own_classes(place):
    out = place.drive(START + REFS, "Executor", env=LOCAL)
    assert out.splitlines() == ["(2, 1) (3, 2)", "(2, 1) (3, 2)", "(5, 3) (6, 4)"]


NESTED = """
rng = np.random.default_rng(1)

def draw(_item):
    return rng.random()

@zray.remote(num_cpus=0)
def outer():
    with OURS(1) as pool:
        return [*pool.map(draw, range(3), chunksize=1)]

zray.init(num_cpus=1)
assert zray.get(outer.remote()) == [*rng.random(3)]
"""


@KINDS
def test_a_pool_in_a_task_keeps_its_globals(place, kind):
    place.drive(START + NESTED, kind, env=LOCAL)


TWO_FUNCTIONS = """
rng, OFFSET = np.random.default_rng(), 1

def draw(_item):
    return rng.random()

def shift(item):
    return item + OFFSET

zray.init(num_cpus=1)
with OURS(1) as pool:
    numbers = [*pool.map(draw, range(50))]
    assert [*pool.map(shift, [1])] == [2]
    print(len({*numbers, *pool.map(draw, range(50))}))
"""


@KINDS
def test_a_generator_continues_after_another_function_has_run(place, kind):
    assert place.drive(START + TWO_FUNCTIONS, kind, env=LOCAL) == "100\n"


TABLES = """
import gc

class Row:
    def __init__(self, number):
        self.number = number

def count_rows():
    gc.collect()
    return sum(type(each).__name__ == "Row" for each in gc.get_objects()) // 1000

def rows(count=1000):
    return {f"word{number}": Row(number) for number in range(count)}

CELL = '''
@functools.cache
def expensive_N(word):
    return os.urandom(8)

def read_N(word, calls=[]):
    calls.append(word)
    return USE, expensive_N(word), len(calls)
'''
zray.init(num_cpus=1)
exec(sys.argv[2])
for number in range(6):
    exec(CELL.replace("_N", f"_{number}").replace("USE", USE))
functions = [globals()[f"read_{number}"] for number in range(6)]
with OURS(1) as pool:
    first = []
    for function in functions:
        first += pool.map(function, ["word1"])
    print(*pool.map(lambda _: count_rows(), [0]))
    for function, (_value, token, _calls) in zip(functions, first):
        assert [each[1:] for each in pool.map(function, ["word1"])] == [(token, 2)]
    print(*pool.map(lambda _: count_rows(), [0]))
"""
LOOKUP = "TABLE = rows(); USE = 'TABLE[word].number'; "


@pytest.mark.parametrize("kind", ["Pool", "Executor"])
@pytest.mark.parametrize(
    "setup",
    [
        pytest.param(LOOKUP, id="read"),
        pytest.param(
            "TABLE = rows(); USE = 'TABLE.setdefault(os.urandom(8), 0)'",
            id="changed",
        ),
        pytest.param(LOOKUP + "ROW = TABLE['word1']; USE += ' + ROW.number'", id="aliased"),
        pytest.param(LOOKUP + "TABLE = collections.defaultdict(lambda: 0, TABLE)", id="lambda"),
        pytest.param(
            "globals().update({f'T{n}': rows(100) for n in range(10)});"
            "USE = '+'.join(f'len(T{n})' for n in range(10))",
            id="medium",
        ),
    ],
)
def test_a_worker_keeps_a_large_global_once_and_each_function_its_caches(place, kind, setup):
    program = START + "import os\n" + TABLES
    assert place.drive(program, kind, setup, env=LOCAL) == "1\n1\n"


SHARED = """
TABLE = {number: [number] for number in range(1000)}
ROW, RATE, STACK = TABLE[1], 2, [0]
DEFAULTS = collections.defaultdict(lambda: RATE + STACK[-1])

def size(_item):
    return len(TABLE)

def by_alias(item):
    ROW.append(item)
    return TABLE[1][-1]

def by_default(item, row=TABLE[2]):
    row.append(item)
    return TABLE[2][-1]

def assign(rate):
    global RATE, LOOKUP
    RATE, LOOKUP = rate, lambda item: TABLE[item]
    STACK.append(rate)

def read(item):
    return DEFAULTS.default_factory(), LOOKUP(item)

for new_pool in STANDARD, OURS:
    if new_pool is OURS:
        zray.init(num_cpus=1)
    with new_pool(1) as pool:
        print([run(each, 7) for each in (size, by_alias, by_default, assign, read)])
"""


@KINDS
def test_the_globals_of_different_calls_keep_their_aliases(place, kind):
    standard, ours = place.drive(START + REFUSED + SHARED, kind, env=LOCAL).splitlines()
    assert ours == standard


READS = """
import abc, copy, logging, pathlib, pickle, re, typing
import networkx, pandas, pydantic, scipy.sparse
from zray.util.queue import Queue

class Text(abc.ABC):
    def __init__(self, text=""):
        self.text = text

    @functools.cached_property
    def words(self):
        return self.text.split()

    @functools.cached_property
    def lock(self):
        return threading.Lock()

class Locked:
    def __init__(self):
        self.lock = threading.Lock()

    def __getstate__(self):
        del self.lock
        return vars(self)

    def __setstate__(self, state):
        vars(self).update(state, lock=threading.Lock())

@dataclasses.dataclass
class Config:
    rate: float = 0.1
    layers: list[int] = dataclasses.field(default_factory=list)

class Settings(pydantic.BaseModel):
    rate: float = 0.1

class Point(typing.NamedTuple):
    x: int

class Access(enum.Flag):
    READ, WRITE = 1, 2

@functools.singledispatch
def describe(value):
    return "other"

@zray.remote(num_cpus=0)
class Echo:
    def echo(self):
        return 1

def frame():
    table = pandas.DataFrame({"n": [1, 2]}, index=pandas.date_range("2020", periods=2))
    table["m"], table["name"] = [3, 4], ["a", "b"]
    return table

zray.init(num_cpus=2)
for make, use in [
    ("networkx.path_graph(5)", "VALUE.edges, VALUE.degree[0]"),
    ("[Text('a b'), frame()]", "VALUE[0].words, VALUE[0].lock, isinstance(1, Text), VALUE[1].T"),
    ("frame()", "VALUE.loc['2020-01-02'], VALUE.values, VALUE.describe(), VALUE.copy()"),
    ("frame()['n']", "VALUE.loc['2020-01-02'], VALUE.index.is_unique"),
    ("Config()", "str(VALUE), copy.copy(VALUE), dataclasses.fields(VALUE), Config.__annotations__"),
    ("Settings()", "VALUE.model_dump(), VALUE.model_copy(), Settings.model_json_schema()"),
    ("Point(1)", "repr(VALUE), Point.__annotations__"),
    ("Access.READ", "VALUE | Access.WRITE, ~VALUE"),
    ("describe", "VALUE(1)"),
    ("functools.cache(lambda n: n)", "VALUE(1)"),
    ("scipy.sparse.csr_matrix(np.eye(3))", "VALUE.sum(), VALUE.has_canonical_format"),
    ("logging.getLogger('app'), pathlib.Path('a'), re.compile('a')", "VALUE[0].debug(str(VALUE))"),
    ("zray.remote(lambda: 1)", "zray.get(VALUE.options(num_cpus=0).remote())"),
    ("Echo.remote(), zray.put(1), Echo", "zray.get([VALUE[0].echo.remote(), VALUE[1]])"),
    ("zray.ActorGroup(Echo, 1)", "zray.get(VALUE.echo.remote())"),
    ("Queue()", "VALUE.put(1)"),
]:
    VALUE = eval(make)
    exec(f"def work(_item):\\n    {use}")
    with OURS(1) as pool:
        run(work)
        work(0)
        if refused(pool, work):
            print(make)
with OURS(1) as pool:
    assert run(lambda each: each.lock.acquire(), Locked())
"""


def test_a_read_in_the_driver_is_no_change(place):
    for library in "networkx", "pandas", "pydantic", "scipy":
        pytest.importorskip(library)
    assert place.drive(START + REFUSED + READS, "Executor", env=LOCAL) == ""


REMEDIES = """
import string, pandas

FRAME = pandas.DataFrame({"g": [*"aab"], "x": [1, 2, 3]})
GROUPS = FRAME.groupby("g")

def of_groups(key):
    return GROUPS.x.sum()[key]

def of_frame(key):
    return FRAME.groupby("g").x.sum()["a"]

def configure(rate):
    string.RATE = rate

def rate(_item):
    return getattr(string, "RATE", None)

zray.init(num_cpus=1)
configure(2)
with OURS(1) as pool:
    pool.map(of_groups, "a"), pool.map(of_frame, "a"), of_groups("a"), of_frame("a")
    print(refused(pool, of_groups), *pool.map(of_frame, "a"), *pool.map(rate, "a"))
with OURS(1, configure, (2,)) as pool:
    print(*pool.map(rate, "a"))
"""


def test_the_remedies_for_a_cache_and_for_an_attribute_of_a_module_work(place):
    pytest.importorskip("pandas")
    assert place.drive(START + REFUSED + REMEDIES, "Pool", env=LOCAL) == "GROUPS 3 None\n2\n"


TORCH = """
import torch

MODEL, rng = torch.nn.Linear(2, 2), np.random.default_rng(1)

def sample(_item):
    return MODEL(torch.ones(2)).sum().item() + rng.random()

zray.init(num_cpus=1)
with OURS(1) as pool:
    numbers = {*pool.map(sample, range(2), chunksize=1)}
    MODEL(torch.ones(2)).sum().backward(), MODEL.state_dict(), repr(MODEL)
    print(len({*numbers, *pool.map(sample, range(2), chunksize=1)}))
    torch.optim.SGD(MODEL.parameters(), 0.1).step()
    print(refused(pool, sample))
"""


@pytest.mark.long
@pytest.mark.skipif(find_spec("torch") is None, reason="torch is not installed")
def test_a_model_changes_with_its_weights_and_not_with_its_use(place):
    assert place.drive(START + REFUSED + TORCH, "Pool", env=LOCAL) == "4\nMODEL\n"


JOBLIB = """
import joblib, zray.util.joblib

def scaled(item):
    return item * RATE

zray.init(num_cpus=1)
zray.util.joblib.register()
with joblib.parallel_config(backend="zray"), joblib.Parallel(n_jobs=2) as parallel:
    for RATE in 1, 2:
        print(*parallel(joblib.delayed(scaled)(item) for item in (1, 2)))
"""


def test_joblib_gets_the_present_globals_of_the_driver(place):
    pytest.importorskip("joblib")
    assert place.drive(START + JOBLIB, "Executor", env=LOCAL) == "1 2\n2 4\n"


ENVIRON = """
import os, zray
from os import environ, environ as in_task, environ as in_argument

zray.init(num_cpus=1)
task = zray.remote(lambda read: [in_task.get(name) for name in "AB"] + [read(), len(os.environ)])
zray.get([task.remote(lambda: in_argument.get("A")) for _ in range(2)])
"""


def test_a_global_that_would_copy_the_environment_is_refused(place):
    _out, err = place.launch(ENVIRON, env=LOCAL).communicate(timeout=90)
    assert "SerializationError" in err
    assert "`in_task = dict(os.environ)`" in err


REPLACED = """
@np.vectorize(otypes=[int])
def scaled(item):
    return item * SCALE

@zray.remote(num_cpus=0, resources={"device": 1})
class Model:
    def predict(self, item):
        return item

def work(item):
    return zray.get(MODEL.predict.remote(int(scaled([item])[0])), timeout=30)

zray.init(num_cpus=1, resources={"device": 1})
for SCALE in 1, 2, 3:
    MODEL = Model.remote()
    zray.get(MODEL.predict.remote(0), timeout=30)
    with OURS(1) as pool:
        print(*pool.map(work, [1]))
"""


@KINDS
def test_a_closed_pool_keeps_no_actor_alive(place, kind):
    assert place.drive(START + REPLACED, kind, env=LOCAL).split() == ["1", "2", "3"]


@pytest.fixture(params=["own node", "other node", "remote driver"])
def one_worker(request, place):
    if request.param == "own node":
        with zray.init("local", num_cpus=1):
            yield
        return
    with Cluster(lease_s=DEFAULT_LEASE_S) as cluster:
        head, _other = cluster.add_node(num_cpus=0), cluster.add_node(num_cpus=1)
        options = {"address": head.directory}
        if request.param == "remote driver":
            keys = str(place.folder / "keys")
            issue = "keys", "issue", "me", "--role", "client", "--dir", cluster.keys, "--out", keys
            place.run(*issue).check_returncode()
            options = {"address": f"zray://{head.address}", "keys": keys}
        with zray.init(**options):
            yield


def counter(size):
    calls = [os.urandom(size)]
    return zray.remote(lambda: calls.append(0) or len(calls) - 1)


@zray.remote
def count_counters():
    gc.collect()
    functions = (each for each in gc.get_objects() if type(each) is type(counter))
    return sum(each.__qualname__ == "counter.<locals>.<lambda>" for each in functions)


@pytest.mark.parametrize(("size", "count"), [(400_000, 120), (8, 4000)], ids=["large", "small"])
def test_a_function_keeps_its_state_until_its_owner_drops_it(one_worker, size, count):
    kept = [counter(size) for _ in range(20)]
    for calls in (1, 2):
        assert zray.get([each.remote() for each in kept]) == [calls] * 20
        assert {zray.get(counter(size).remote()) for _ in range(count)} == {1}
    assert 20 <= zray.get(count_counters.remote()) < count


def test_a_function_that_is_made_remote_for_each_call_keeps_its_state(one_worker):
    generator = random.Random(1)

    def sample():
        return generator.random()

    assert [zray.get(zray.remote(sample).remote()) for _ in range(9)] == [
        sample() for _ in range(9)
    ]
