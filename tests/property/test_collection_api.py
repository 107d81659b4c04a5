"""StoredList and StoredDict give the results and the types of exception that list and dict give.

An operation is a line of source code, which runs on both. Its `$names` get random arguments.
"""

import copy
import math
import pickle
import random
import re
from datetime import date, datetime
from decimal import Decimal
from http import HTTPMethod, HTTPStatus
from uuid import UUID

import pytest

from tests.tiers import sweep
from zray import StoredDict, StoredList

KEYS = [
    *("0", "0.0", "-0.0", "False", "1", "1.0", "True", "1.5", "-1", "inf", "None", "200"),
    *("HTTPStatus.OK", "HTTPMethod.GET", "'GET'", "''", "b''", "'a'", "b'a'", "'as'", "'\\ud800'"),
    *("2**63", "2.0**63", "2**63 - 1", "-2**63", "-2.0**63", "2**53 + 1", "2.0**53", "10**400"),
    *("()", "((),)", "(1,)", "(1.0,)", "(1, 'a')", "((1,), 'a')", "('a', 'b')", "('ab',)"),
    *("'k' * 61", "'k' * 62", "'k' * 600", "'k' * 600 + 'x'", "(1,) * 99", "(True,) * 99"),
    *("UUID(int=1)", "UUID(int=1).bytes", "date(2020, 1, 2)", "'2020-01-02'"),
]
ITEMS = ["0", "1", "1.0", "True", "2", "3", "'a'", "None", "nan", "[1]", "{1}", "{2}", "{1, 2}"]
ARGUMENTS = {
    "i": [*map(str, range(-9, 10)), "True", "Index(2)", "Index(-1)", "99", "-99", "1.0", "'a'"],
    "b": [*map(str, range(-7, 8)), "", "", "", "", "Index(1)", "10**30", "-10**30"],
    "s": ["", "", "1", "-1", "2", "-2", "3", "0", "10**30"],
    "n": ["-1", "0", "1", "2", "Index(2)", "1.5"],
    "v": ITEMS,
    "k": KEYS,
    "seq": ["[]", "[$v]", "[$v, $v]", "($v, $v, $v)", "iter([$v, $v])", "x", "new([$v])", "5"],
    "list": ["[$v]", "[*x]", "[*x, $v]", "[*x[:-1], $v]", "new(x)", "new([$v])", "x", "(*x,)"],
    "map": ["{$k: $v}", "new({$k: $v, $k: $v})", "x", "{**x}", "[($k, $v)]", "[1]", "['abc']"],
    "set": ["{$k, $k}", "{*x}", "{**x}.keys()", "new(x).keys()", "x.keys()", "[$k]"],
    "view": ["x", "x.keys()", "x.values()", "x.items()"],
    "compare": ["==", "!=", "<", "<=", ">", ">="],
    "combine": ["&", "|", "-", "^"],
}
BOTH = """
    len(x), bool(x), repr(x), str(x), [*x], [*reversed(x)]
    hash(x)
    x.copy(), copy.copy(x), copy.deepcopy(x), pickle.loads(pickle.dumps(x))
    next(walk, "end")
    next(walk, "end"), next(walk, "end")
"""
LIST = """
    x[$i]
    x[$i] = $v
    del x[$i]
    x[$b:$b:$s]
    x[$b:$b] = $seq
    x[$b:$b:$s] = $seq
    x[(s := slice(None, None, $i))] = range(len(x[s]))
    del x[$b:$b:$s]
    x[1.0:]
    x.append($v)
    x.append($v), x.append($v), x.append($v)
    x.insert($i, $v)
    x.extend($seq)
    x.extend(1 // each for each in (1, 0))
    x += $seq
    x *= $n
    x.pop()
    x.pop($i)
    x.remove($v)
    x.index($v)
    x.index($v, $i)
    x.index($v, $i, $i)
    x.count($v), $v in x
    x.reverse()
    x.sort(key=repr, reverse=$v == 1)
    sorted(x)
    x.clear() if len(x) > 12 else None
    x + $list
    $list + x
    x * $n
    $n * x
    x $compare $list
    $list $compare x
    new($seq)
    walk = iter(x)
    walk = reversed(x)
    [x.remove(each) for each in x if each == $v]
    [x.pop() for each in reversed(x) if len(x) % 3 and x.pop()]
    x.append(x), repr(x), x.pop() is x
"""
DICT = """
    x[$k]
    x[$k] = $v
    x[$k] = x[$k] = x[$k] = $v
    del x[$k]
    del x[[*x][int($n)]]
    $k in x, x.get($k), x.get($k, $v)
    x.pop($k)
    x.pop($k, $v)
    x.popitem()
    x.setdefault($k), x.setdefault($k, $v)
    x[[]] = 1
    [] in x
    x.update($map)
    x.update(self=$v, other=$v, items=$v)
    x |= $map
    x | $map
    $map | x
    x $compare $map
    $map $compare x
    x.clear() if len(x) > 12 else None
    new($map, items=$v)
    x.fromkeys([$k, $k], $v), new.fromkeys([$k])
    [*$view], [*reversed($view)], len($view)
    $k in x.keys(), $v in x.values(), ($k, $v) in x.items()
    [each in x.items() for each in [*x.items(), *map(list, x.items()), (1, 2, 3), 5, "ab"]]
    x.keys() $compare $set
    $set $compare x.keys()
    x.keys() $combine $set == {*x} $combine {$k}
    {*x.keys()} == x.keys() | set(), {$k} - x.keys() == set(), x.keys().isdisjoint($set)
    x.items() $compare {**x, $k: $v}.items()
    [(x.update({$k: $v}), [*view]) for view in [$view]]
    x.update(me=x), repr(x), x.pop("me") is x
    walk = iter($view)
    walk = reversed($view)
    [x.pop(each) for each in x]
    [x.setdefault(("new", len(x))) for each in $view]
    [x.update({each: $v}) for each in x]
"""


class Index:
    def __init__(self, number):
        self.number = number

    def __index__(self):
        return self.number


NAMES = {each.__name__: each for each in (copy, pickle, date, UUID, HTTPMethod, HTTPStatus, Index)}
NAMES |= {"nan": math.nan, "inf": math.inf}


def filled(template, rng):
    return re.sub(r"\$(\w+)", lambda name: filled(rng.choice(ARGUMENTS[name[1]]), rng), template)


def outcome(source, names):
    try:
        code = compile(source, "operation", "eval")
    except SyntaxError:
        code = compile(source, "operation", "exec")
    try:
        return repr(eval(code, names))  # Unlike ==, repr() tells 1 from 1.0, and shows the order.
    except Exception as error:
        return type(error)


@pytest.mark.parametrize("number", sweep(range(40), in_ci=2))
@pytest.mark.parametrize(
    ("plain", "stored", "table"),
    [(list, StoredList, LIST), (dict, StoredDict, DICT)],
    ids=["list", "dict"],
)
def test_random_operations_have_the_outcomes_of_the_built_in_type(plain, stored, table, number):
    rng = random.Random(number)
    templates = [*filter(None, map(str.strip, (BOTH + table).splitlines()))]
    model, real = ({**NAMES, "new": new, "x": new(), "walk": iter(())} for new in (plain, stored))
    for _ in range(4000):
        source, before = filled(rng.choice(templates), rng), repr(model["x"])
        keys = [*model["x"]]
        expected = outcome(source, model)
        assert outcome(source, real) == expected, f"{source} with x = {before}"
        assert repr(real["x"]) == repr(model["x"]), f"{source} with x = {before}"
        assert type(real["x"]) is stored
        if plain is dict and (len(keys) != len(model["x"]) or "pop" in source):
            # Python defines only the next step after one change of the size.
            if len(keys) != len(model["x"]):
                assert outcome("next(walk)", real) == outcome("next(walk)", model), source
            model["walk"] = real["walk"] = iter(())


def test_exactly_the_equal_keys_name_one_item():
    keys = [eval(each, NAMES) for each in KEYS]
    for key in keys:
        stored = StoredDict({key: 1})
        assert [each in stored for each in keys] == [each in {key: 1} for each in keys], key


@pytest.mark.parametrize("key", [object(), frozenset(), Decimal(1), datetime.min, (1, 1j)])
def test_a_key_without_a_stable_name_is_refused(key):
    stored = StoredDict(a=1)
    with pytest.raises(TypeError, match="can't be a key of a StoredDict"):
        stored[key] = 2
    assert stored == {"a": 1}
