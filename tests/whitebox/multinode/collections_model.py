"""Random calls and faults for keys with stored collections, and their oracle.

The oracle is the same class with a plain list and dict, in the test's process. An operation is a
line of source code, whose `$names` get random arguments.
"""

import asyncio
import copy
import itertools
import os
import random
import re
import signal
import threading
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import pytest

import zray
from tests.waiting import wait_until
from zray.actors.keyed.database import ANSWER, DELETION, ITEM
from zray.actors.keyed.item_reader import bytes_of
from zray.errors import OptionError, SerializationError
from zray.stored_collections import _name_of

KEYS = ["a", "ab", 7, ("a", 1), UUID(int=5), "long" * 120]
LISTS, DICTS = (list, zray.StoredList), (dict, zray.StoredDict)
ARGUMENTS = {
    "l": ["self.log", "self.log", "self.queue"],
    "d": ["self.users", "self.users", "self.index"],
    "i": ["0", "0", "1", "2", "5", "-1", "-1", "-2", "-4"],
    "b": ["", "", "1", "3", "-1", "-3"],
    "k": ["0", "1", "1.0", "True", "2", "3", "'a'", "b'a'", "None", "(1, 'a')", "'k' * 600"],
    "v": ["$u", "f'text {$u}' * 40", "[$u]", "{'n': [$u]}", "Object(n=[$u])", "($u, [$u])"],
    "place": ["$l[$i]", "$l[$i]", "$d[$k]", "$d[$k]", "self.held"],
}
READS = [
    *("$place", "$place", "$l[$b:$b]", "$l[-3:]", "len($l), len($d)", "$k in $d, $d.get($k)"),
    *("[*$d]", "[*reversed($d.items())]", "[$place, $place]", "self"),
]
WRITES = [
    *["$l.append($v)", "$d[$k] = $v", "change($place, $u)"] * 6,
    *("$l.insert($i, $v)", "$l[$i] = $v", "del $l[$i]", "$l.pop()", "$l.pop(0)", "$l.reverse()"),
    *("$l[$b:$b] = [$v, $v]", "del $l[$b:$b:2]", "$l.extend($v for _ in range(9))"),
    *("del $d[$k]", "$d.pop($k, None)", "$d.popitem()", "change($d.setdefault($k, $v), $u)"),
    *("$d.update((each, $v) for each in range(9))", "$d[$k] = $d.pop($k)"),
    *("[change(each, $u) for each in $l[:]]", "[change(each, $u) for each in [*$d.values()]]"),
    # These share objects, or end that.
    *("$place = $place", "$place = $place", "$l.append($place)", "$place = $place = $v"),
    *("$place = [part($place)]", "self.held = part($place)", "self.held = None"),
    *("$place = $l.pop()", "$place = Object(n=[], owner=self)", "$place = $l", "$place = $d"),
    # These create and drop collections.
    *("$place = List([$v, $v])", "$place = Dict(n=$v)", "$l = List($l[1:])", "$d = Dict($d)"),
    *("self.log, self.queue = self.queue, self.log", "self.queue = List()", "self.index = Dict()"),
    *("$l.clear(); $l.append($v)", "$d.clear(); $d[$k] = $v", "self.queue[:] = [$v]"),
]
UNDOINGS = ["self.lock = Lock()", "$l.append(Lock())", "$d[$k] = [Lock()]"]


def part(value):
    """Return a mutable object inside a value, or else the value."""
    if isinstance(value, SimpleNamespace):
        return value.n
    if isinstance(value, DICTS):
        return value.get("n", value)
    return value[1] if isinstance(value, tuple) else value


def change(value, number):
    if isinstance(inner := part(value), LISTS):
        inner.append(number)
    elif isinstance(inner, DICTS):
        inner["changed"] = number


def describe(value, seen):
    """Return a tree that shows the order, the exact keys and the shared objects of a value."""
    if isinstance(value, tuple):
        return tuple(describe(each, seen) for each in value)
    if not isinstance(value, LISTS + DICTS) and not hasattr(value, "__dict__"):
        return value
    if id(value) in seen:
        return f"object {seen[id(value)][0]}"
    seen[id(value)] = len(seen), value
    if isinstance(value, LISTS):
        return [describe(each, seen) for each in value]
    pairs = value.items() if isinstance(value, DICTS) else vars(value).items()
    return "pairs", len(pairs), [(repr(key), describe(each, seen)) for key, each in pairs]


def shelf_class(list_type, dict_type, version=0):
    def evaluate(self, source):
        names = {"List": list_type, "Dict": dict_type, "Object": SimpleNamespace, "self": self}
        names |= {"Lock": threading.Lock, "change": change, "part": part}
        try:
            code = compile(source, "operation", "eval")
        except SyntaxError:
            code = compile(source, "operation", "exec")
        try:
            return describe(eval(code, names), {})
        except LookupError as error:
            return "KeyError" if isinstance(error, KeyError) else "IndexError"

    class Shelf:
        def __init__(self, _key):
            self.log, self.queue = list_type([[0]]), list_type()
            self.users, self.index = dict_type(a=[0]), dict_type()
            self.held, self.runs = None, 0

        def run(self, *sources, crash_file=None):
            self.runs += 1
            results = [evaluate(self, each) for each in sources]
            if crash_file is not None and not os.path.exists(crash_file):
                Path(crash_file).touch()
                os.kill(os.getpid(), signal.SIGKILL)
            return self.runs, results

        @zray.method(read_only=True)
        def peek(self, source):
            return evaluate(self, source)

        @zray.method(read_only=True)
        async def peek_later(self, folder):
            Path(folder, "waits").touch()
            while not os.path.exists(os.path.join(folder, "go")):
                await asyncio.sleep(0.002)
            return evaluate(self, "self")

        def apply(self, function, *arguments):
            return function(self, *arguments)

        def version(self):
            return version

    return Shelf


PlainShelf = shelf_class(list, dict)


def stored_shelf(version=0):
    return shelf_class(zray.StoredList, zray.StoredDict, version)


# -- What runs in the shard, beside the keys of the model ----------------------------------------


def pid_of(_shelf):
    return os.getpid()


def fill(shelf, nbytes):
    shelf.held = os.urandom(nbytes)


def rows_of_shard(shelf):
    store = shelf.log._rows.store
    return [{kind + row for row, _value in store.scan(kind)} for kind in (ITEM, ANSWER, DELETION)]


def reachable_rows(shelf):
    describe(shelf, seen := {})
    rows = set()
    for _number, each in seen.values():
        if isinstance(each, zray.StoredList):
            cells = map(bytes_of, range(each._first, each._first + len(each)))
        elif isinstance(each, zray.StoredDict):
            cells = (kind + _name_of(key) for key in each for kind in (b"v", b"l"))
        else:
            continue
        rows.update(each._rows.prefix + each._id + cell for cell in cells)
    return rows


def die_at_deletion(shelf, kind, number):
    """Have the shard kill itself when it has deleted this many rows of a kind."""
    store, count = shelf.log._rows.store, itertools.count(1)
    put = store.put

    def put_or_die(row, value):
        put(row, value)
        if value is None and row.startswith(kind) and next(count) == number:
            os.kill(os.getpid(), signal.SIGKILL)

    store.put = put_or_die
    return os.getpid()


def get(refs):
    return zray.get(refs, timeout=90)


class Model:
    """Applies each event to one shard and to the oracle, and compares the results."""

    def __init__(self, seed, folder):
        self.rng, self._folder = random.Random(seed), folder
        self.oracle, self.answers = {}, {}
        self.counts = Counter()
        self._numbers, self._version = itertools.count(1000), 0

    def open(self, **options):
        self.shelves = zray.KeyedActors(stored_shelf(self._version), name="s", shards=1, **options)
        self.probe(pid_of)  # A key gets access to the store when it is first saved.

    def probe(self, function, *arguments):
        return get(self.shelves["probe"].apply.remote(function, *arguments))

    def snapshot(self):
        return copy.deepcopy((self.oracle, self.answers))

    def _filled(self, template):
        def argument(name):
            if name[1] == "u":
                return str(next(self._numbers))
            return self._filled(self.rng.choice(ARGUMENTS[name[1]]))

        return re.sub(r"\$(\w+)", argument, template)

    def _sources(self):
        tables = self.rng.choices((WRITES, READS), (4, 1), k=self.rng.randint(1, 4))
        self.counts["operations"] += len(tables)
        return [self._filled(self.rng.choice(each)) for each in tables]

    def expected(self, key, source="self"):
        return (self.oracle.get(key) or PlainShelf(key)).peek(source)

    def send(self, key=None, sources=None, **keywords):
        """Start a call, and return what check() needs."""
        key, sources = key or self.rng.choice(KEYS), sources or self._sources()
        expected = self.oracle.setdefault(key, PlainShelf(key)).run(*sources)
        method = self.shelves[key].run
        if not keywords and self.rng.random() < 0.3:
            method = method.options(request_id=(request := f"r{next(self._numbers)}"))
            self.answers[key, request] = sources, expected
        return method.remote(*sources, **keywords), expected, (key, sources)

    def check(self, *sent):
        for ref, expected, call in sent:
            assert get(ref) == expected, call

    def check_all(self):
        for key in KEYS:
            assert get(self.shelves[key].peek.remote("self")) == self.expected(key), key
        assert {*self.shelves.keys()} - {"probe"} == self.oracle.keys()

    def check_rows(self):
        """Wait until the shard has no orphan rows."""
        keys = [*self.oracle, "probe"]
        reachable = set().union(*get([self.shelves[k].apply.remote(reachable_rows) for k in keys]))

        def is_clean():
            items, answers, markers = self.probe(rows_of_shard)
            assert len(answers) == len(self.answers)
            return items <= reachable and all(each[10:].startswith(ANSWER) for each in markers)

        wait_until(is_clean, 90, what="the deletion of all orphan rows")

    def play(self, count, faults=()):
        """Run this many common events, with each of the faults at a random place."""
        weights = {"calls": 10, "read": 4, "repeat": 2, "undo": 2, "evict": 1, "long_read": 1}
        weights |= {"delete": 0.3}
        events = [*self.rng.choices([*weights], [*weights.values()], k=count), *faults]
        self.rng.shuffle(events)
        for event in events:
            self.counts[event] += 1
            getattr(self, event)()
            if event in faults:
                self.check_all()
        self.check_all()

    # -- Events ----------------------------------------------------------------------------------

    def calls(self):
        self.check(*[self.send() for _ in range(self.rng.randint(1, 8))])

    def read(self):
        key, source = self.rng.choice(KEYS), self._filled(self.rng.choice(READS))
        assert get(self.shelves[key].peek.remote(source)) == self.expected(key, source), source

    def long_read(self):
        """A read-only method sees a snapshot, although its key commits and drops collections."""
        key, folder = self.rng.choice(KEYS), self._folder / f"read{next(self._numbers)}"
        folder.mkdir()
        sent = self.shelves[key].peek_later.remote(str(folder)), self.expected(key), key
        wait_until((folder / "waits").exists)
        self.check(*[self.send(key) for _ in range(6)])
        if self.rng.random() < 0.2:
            self.delete(key)
            self.check_rows()
        (folder / "go").touch()
        self.check(sent)

    def repeat(self):
        for key, request in self.rng.sample([*self.answers], min(3, len(self.answers))):
            sources, expected = self.answers[key, request]
            method = self.shelves[key].run.options(request_id=request)
            assert get(method.remote(*sources)) == expected
            with pytest.raises(OptionError, match="other arguments"):
                get(method.remote(*sources, "self.log.clear()"))

    def undo(self):
        key, last = self.rng.choice(KEYS), self._filled(self.rng.choice(UNDOINGS))
        self.check(self.send(key))
        method = self.shelves[key].run.options(request_id=self.rng.choice((None, "undone")))
        with pytest.raises(SerializationError, match="keeps its earlier state"):
            get(method.remote(*self._sources(), last))

    def evict(self):
        """The state exceeds the test's limit of active keys, and fills the memtable too."""
        for nbytes in (300_000, 0):
            self.probe(fill, nbytes)

    def delete(self, key=None):
        key = key or self.rng.choice(KEYS)
        assert self.shelves.delete(key) == (self.oracle.pop(key, None) is not None)

    def restart(self):
        zray.kill(self.shelves, no_restart=False)

    def during_calls(self, fault):
        sent = [self.send() for _ in range(40)]
        zray.wait([each[0] for each in sent], num_returns=self.rng.randint(1, 20), timeout=90)
        fault()
        self.check(*sent)

    def sigkill(self):
        pid = self.probe(pid_of)
        self.during_calls(lambda: os.kill(pid, signal.SIGKILL))

    def crash_in_call(self):
        file = self._folder / f"crash{next(self._numbers)}"
        self.check(self.send(), self.send(crash_file=str(file)), self.send())
        assert file.exists()

    def crash_in_deletion(self):
        key = self.rng.choice(KEYS)
        self.check(self.send(key, ["self.queue = List(range(1500))"]))
        pid = self.probe(die_at_deletion, ITEM, self.rng.choice((1, 700, 1100, 1500)))
        if self.rng.random() < 0.5:
            self.check(self.send(key, ["self.queue.clear()"]))
        else:
            self.shelves.delete(key)
            del self.oracle[key]
        wait_until(lambda: self.probe(pid_of) != pid, 90, what="the crash")
        self.check_rows()

    def upgrade(self):
        self._version += 1
        self.during_calls(lambda: zray.upgrade(self.shelves, stored_shelf(self._version)))
        assert get(self.shelves["probe"].version.remote()) == self._version
