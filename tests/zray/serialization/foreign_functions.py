"""Wrote foreign_functions.pickle: each of Python 3.11 to 3.15 has run this file once.

The fixture has the arguments of CodeType() for the functions of TEXT, by version. A nested code
object is a list of its own arguments.
"""

import pickle
import sys
from pathlib import Path
from types import CodeType

TEXT = """\
ZERO, ONE, EMPTY = lambda: 0, lambda: 1, lambda: []
SCALE = lambda price, count: price * count - 2
IS_SMALL = lambda value: value < 10
LABEL = lambda row: row.real + "a".count("a")
LAST = lambda rows: rows[-1]
ADDERS = [lambda value, by=by: value + by for by in (1, 2)]
CURRIED = lambda first: lambda second: first / second
JOINED = lambda out, _key, rows: max(out if out else 0, rows) + [row for row in [out, rows]]
RANGED = lambda x: (x * 2 + 3, {"low": 1, "high": 9}, [0, 0, 1], dict(one=x, two=x))

def totals(rows: list, *, limit=60 * 60):
    '''The docstring is
    indented.'''
    def is_kept(row: int) -> bool:
        return 0 < row <= limit
    class Total:
        value: int = sum([row for row in rows if is_kept(row)])
    while True:
        try:
            return Total.value, any(row % 2 for row in rows), f"{len(rows):>2}", rows[1:2]
        finally:
            rows, limit = limit, rows

def skipping(rows):
    for row in rows:
        if row is None or f"{row!r}" in ("a", "b"):
            continue
        yield sum(each for each in [row, 1]), rows[1:], "abc"[1:], row[:, None]

def deciding(a, b):
    assert b is not None
    assert not False
    if     a or  any(each for each in b if not each):
        return     a, a and b, a in b
    if     0 < a < 9:
        a += 1
    if not a in b:
        return [each for each in b if each is     None]
    return a if     b else 0

def countdown(start):
    yield from range(start, 0, -1)
"""
FIELDS = """argcount posonlyargcount kwonlyargcount nlocals stacksize flags code consts names
varnames filename name qualname firstlineno linetable exceptiontable freevars cellvars"""
FIXTURE = Path(__file__).with_suffix(".pickle")


def arguments_of(code):
    values = {name: getattr(code, f"co_{name}") for name in FIELDS.split()}
    constants = (arguments_of(each) if type(each) is CodeType else each for each in code.co_consts)
    return [*(values | {"consts": tuple(constants)}).values()]


if __name__ == "__main__":
    stored = pickle.loads(FIXTURE.read_bytes()) if FIXTURE.exists() else {}
    stored["{}.{}".format(*sys.version_info)] = arguments_of(compile(TEXT, "shop.py", "exec"))
    FIXTURE.write_bytes(pickle.dumps(stored, 5))
