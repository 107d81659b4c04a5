"""Tests programs that use the features and the defaults of Python 3.15."""

import subprocess
import sys

import pytest


def run(place, text, *options):
    """Run a version of one script with its own node. No process may print a warning."""
    done = subprocess.run(
        [sys.executable, *options, place.program(text, "shop.py")],
        env=place.env | {"ZRAY_ADDRESS": "local"},
        cwd=place.folder,
        capture_output=True,
        text=True,
        timeout=80,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr
    return done.stdout


MARKS = """
_HIDDEN = sentinel("HIDDEN")
class Options:
    UNSET = sentinel("UNSET")
def get(value=sentinel("DEFAULT")):
    return value
"""
SENTINELS = """
import concurrent.futures, pickle, zray, marks
from zray.util.multiprocessing import Pool
{definitions}
ONE, TWO = sentinel("TWIN"), sentinel("TWIN")

class Left:
    UNSET = sentinel("UNSET")
class Right:
    UNSET = sentinel("UNSET")

def make():
    local = sentinel("LOCAL")
    def get():
        return local
    return get
of_closure = make()

def main():
    first, second = sentinel("LOCAL"), sentinel("LOCAL")

    def everything():
        own = [MISSING, RENAMED, ONE, TWO, Left.UNSET, Right.UNSET, of_closure(), first, second]
        return [*own, marks._HIDDEN, marks.Options.UNSET, marks.get()]

    def is_same(values):
        assert len({{*values}}) == len(values)
        return all(a is b for a, b in zip(values, everything(), strict=True))

    def fail(values):
        raise KeyError(*values)

    def in_child(values):
        assert pickle.loads(pickle.dumps(MISSING)) is MISSING
        with concurrent.futures.ProcessPoolExecutor(1) as pool:
            return pool.submit(list, values).result()

    class Cache:
        def __init__(self, key=None):
            self.values, self.items = everything(), zray.StoredDict(all=everything())
            self.count = 0

        def check(self, values):
            self.count += 1
            return self.count, is_same(self.values), is_same(self.items["all"]), is_same(values)

    def remotely(function, *arguments):
        return zray.get(zray.remote(function).remote(*arguments))

    zray.init(num_cpus=1)
    key = zray.KeyedActors(Cache, name="caches", shards=1, durable="state")["a"]
    print(*zray.get(key.check.options(request_id="first").remote(everything())))
    print(*zray.get(key.check.remote(everything())))
    assert remotely(is_same, everything()) and is_same(remotely(everything))
    assert is_same(remotely(in_child, everything()))
    assert remotely(repr, MISSING) == "<missing>"
    assert remotely(lambda: sentinel("MISSING")) is not MISSING
    assert len({{*remotely(lambda: [sentinel("NEW") for _ in range(2000)])}}) == 2000
    with Pool(1) as pool:
        assert pool.map(is_same, [everything()] * 2) == [True, True]
    try:
        remotely(fail, everything())
    except KeyError as error:
        print(is_same(error.cause.args))
main()
"""


def test_sentinels_keep_their_identity_in_all_processes_and_after_an_edit(place):
    place.program(MARKS, "marks.py")
    first = 'MISSING = sentinel("MISSING", repr="<missing>")\nRENAMED = _old = sentinel("OLD")'
    edited = (
        'NEW = sentinel("NEW")\nRENAMED = sentinel("OLD")\n'
        'ALIAS = MISSING = sentinel("MISSING", repr="<missing>")'
    )
    repeated = "1 True True True\n"
    assert run(place, SENTINELS.format(definitions=first)) == f"{repeated}2 True True True\nTrue\n"
    assert run(place, SENTINELS.format(definitions=edited)) == f"{repeated}3 True True True\nTrue\n"


ANNOTATIONS = """
import dataclasses, functools, threading, typing, urllib.parse, msgspec, zray
from typing import Annotated
if typing.TYPE_CHECKING:
    from decimal import Decimal

LOCK = threading.Lock()
type Json = list[Json] | Decimal
type Tree[T = int] = list[Tree[T]]

@dataclasses.dataclass
class Node[T: Node = int]:
    value: Annotated[int, LOCK]
    tree: Tree = None

@dataclasses.dataclass
class Plain[T: Plain]:
    tree: Tree
    data: Json = None

class Event(msgspec.Struct, frozen=True):
    number: int = 1

def adder(step):
    def add(value: Annotated[int, LOCK], price: Decimal = 0) -> Json:
        return value + step
    return add

class Shop:
    limit: Annotated[Decimal, LOCK]

    def __init__(self, key=None):
        add = adder(1)
        self.count, self.add = 0, functools.update_wrapper(functools.partial(add), add)
        self.kept = Node(1), Event(2), Tree, urllib.parse.urlsplit("a://b")

    def bump(self, node: Node[Decimal], event: Event) -> Json:
        self.count = self.add(self.count)
        assert self.kept[:2] == (node, event) and self.kept[3].netloc == "b"
        assert self.kept[2].__type_params__[0].__default__ is int
        return self.count

    @zray.method(batch_size=2)
    def double(self, values: list[Decimal]) -> list[Decimal]:
        return [each * 2 for each in values]

@zray.remote
def apply(function: Json, value: Annotated[int, LOCK]):
    return function(value)

zray.init(num_cpus=1)
for _ in range(3):
    assert zray.get(apply.remote(adder(2), 1)) == 3
    values = [Node(1), Plain([]), Event(), urllib.parse.urlsplit("a://b")]
    for value in values:
        assert zray.get(apply.remote(lambda x: x, value)) == value
key = zray.KeyedActors(Shop, name="shops", shards=1, durable="state")["a"]
actor = zray.remote(num_cpus=0, name="shop", recovery="state", durable="single")(Shop).remote()
for each in key, actor:
    print(zray.get(each.bump.remote(Node(1), Event(2))), zray.get(each.double.remote(2)))
"""


def test_no_annotation_fails_a_call_or_a_stored_state(place):
    assert run(place, ANNOTATIONS) == "1 4\n1 4\n"
    assert run(place, f"EDITED = True\n{ANNOTATIONS}") == "2 4\n2 4\n"


OPTIONS = """
import sys, zray

def options():
    flags = sys.flags
    return (
        *(flags.utf8_mode, flags.optimize, flags.thread_inherit_context, flags.int_max_str_digits),
        *(flags.context_aware_warnings, sys.get_lazy_imports(), sys.warnoptions),
    )

zray.init(num_cpus=1)
print(zray.get(zray.remote(options).remote()))
"""


def test_the_workers_of_an_embedded_node_have_the_options_of_the_interpreter(place):
    names = "utf8=0 thread_inherit_context=1 context_aware_warnings=1 lazy_imports=all"
    options = [f"-X{each}" for each in (*names.split(), "int_max_str_digits=5000")]
    output = run(place, OPTIONS, *options, "-O", "-Werror", "-Wignore:a, b")
    assert output == "(0, 1, 1, 5000, 1, 'all', ['error', 'ignore:a'])\n"


SUBCLASS = """
import msgspec, zray

class Event(msgspec.Struct, {options}):
    pass

@zray.remote
def encode():
    class Click(Event):
        page_id: int
    return msgspec.json.encode(Click(1))

zray.init(num_cpus=1)
try:
    zray.get(encode.remote())
except zray.exceptions.SerializationError as error:
    print("Define the subclass beside it" in str(error))
"""


@pytest.mark.parametrize("options", ["tag=True", "rename='camel'"])
def test_a_task_cannot_subclass_a_received_struct_whose_rules_it_lacks(place, options):
    assert run(place, SUBCLASS.format(options=options)) == "True\n"


KEPT_POOL = """
import multiprocessing, sys, zray

@zray.remote
def use():
    if not hasattr(sys, "kept_pool"):
        sys.kept_pool = multiprocessing.Pool(1, maxtasksperchild=1)
    return sys.kept_pool.apply_async(abs, (-1,)).get(30)

if __name__ == "__main__":
    zray.init(num_cpus=1)
    print(sum(zray.get(use.remote()) for _ in range(20)))
"""


def test_a_kept_pool_replaces_its_workers_while_the_fork_server_is_retired(place):
    assert run(place, KEPT_POOL) == "20\n"


POOLS = """
import os, sys, zray
from concurrent.futures import ProcessPoolExecutor

@zray.remote
def export(customer):
    os.environ["CUSTOMER"] = customer
    if customer == "kept":
        os.umask(0o077)
        sys.kept_pool = ProcessPoolExecutor(1)
    with ProcessPoolExecutor(1) as pool:
        found = pool.submit(os.getenv, "CUSTOMER").result(), pool.submit(os.umask, 0).result()
    return *found, sys.kept_pool.submit(os.getenv, "CUSTOMER").result()

os.umask(0o022)
zray.init(num_cpus=1)
print([zray.get(export.remote(each)) for each in ("kept", "a", "b")])
"""


def test_the_pool_of_a_task_has_the_settings_of_that_task(place):
    done = subprocess.run(
        [sys.executable, place.program(POOLS, "pools.py")],
        env=place.env | {"ZRAY_ADDRESS": "local"},
        capture_output=True,
        text=True,
        timeout=80,
        check=True,
    )
    assert done.stdout == "[('kept', 63, 'kept'), ('a', 18, 'kept'), ('b', 18, 'kept')]\n"
