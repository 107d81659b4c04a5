"""Code of another Python is compiled from its source text, exactly or not at all."""

import collections
import dataclasses
import gc
import importlib
import pickle
import sys
import typing
from types import CodeType, FunctionType

import pytest

from tests.zray.serialization.foreign_functions import FIXTURE, TEXT
from zray.host import source_finder
from zray.protocol.code_ids import code_hash
from zray.protocol.version import PYTHON
from zray.serialization import code_objects, foreign_code, functions, sources, stored_code
from zray.serialization.foreign_code import ForeignCodeError

STORED = pickle.loads(FIXTURE.read_bytes())
STORED["3.99"] = STORED.pop(PYTHON)  # This makes the code of this Python foreign too.
each_python = pytest.mark.parametrize("python", STORED)
NAMES = ["ZERO", "ONE", "EMPTY", "SCALE", "IS_SMALL", "LABEL", "LAST", "ADDERS", "CURRIED"]
NAMES += ["JOINED", "RANGED", "totals", "skipping", "deciding", "countdown"]
"""The functions of the text, in the order of their code objects."""
CONSTANTS = 7


@pytest.fixture(autouse=True)
def _own_tables(monkeypatch):
    for table in ("used", "provided"):
        monkeypatch.setattr(stored_code, table, {})
    monkeypatch.setattr(sources, "_texts", {})


def codes_of(python, text, *, is_provided=True):
    """Load the stored functions as if their pickles had the hash of this text."""
    text_id = code_hash(text.encode())
    stored_code.provide({text_id: text.encode()} if is_provided else {})

    def load(arguments):
        constants = tuple(load(x) if type(x) is list else x for x in arguments[CONSTANTS])
        parts = (*arguments[:CONSTANTS], constants, *arguments[CONSTANTS + 1 :])
        return code_objects.rebuild(CodeType, parts, "/gone/shop.py", text_id, False, python)

    found = [each for each in STORED[python][CONSTANTS] if type(each) is list]
    found = [each for each in found if "__annotate__" not in each]
    # Python 3.11 has the lambda inside the code of its comprehension.
    found = [each[CONSTANTS][0] if "<listcomp>" in each else each for each in found]
    return dict(zip(NAMES, map(load, found), strict=True))


def refused(codes):
    return [name for name, code in codes.items() if id(code) in foreign_code.placeholders]


@each_python
@pytest.mark.parametrize("text", [TEXT, "# An edit has moved the lines.\n\n" + TEXT])
def test_each_function_is_the_one_that_this_python_compiles(python, text):
    exec(compile(text, "shop.py", "exec"), plain := {})
    plain["ADDERS"] = plain["ADDERS"][0]
    assert codes_of(python, text) == {name: plain[name].__code__ for name in NAMES}


@each_python
@pytest.mark.parametrize(
    ("name", "old", "new"),
    [
        ("SCALE", "price * count", "price + count"),
        ("SCALE", "price * count", "count * price"),
        ("SCALE", "price * count", "price * price"),
        ("SCALE", "count - 2", "count - 3"),
        ("SCALE", "count - 2", "count - 2 + price"),
        ("SCALE", "count - 2", "count"),
        ("SCALE", "price, count:", "count, price:"),
        ("EMPTY", "lambda: []", "lambda: {}"),
        ("EMPTY", "lambda: []", "lambda: ()"),
        ("IS_SMALL", "value < 10", "value > 10"),
        ("LABEL", 'row.real + "a".count', 'row.count + "a".real'),
        ("LABEL", "row.real", "row.imag"),
        ("LABEL", 'count("a")', 'count("b")'),
        ("LAST", "rows[-1]", "rows[-2]"),
        ("LAST", "rows[-1]", "rows[-1]()"),
        ("CURRIED", "first / second", "first % second"),
        ("countdown", "0, -1)", "0,  0)"),
        ("RANGED", "x * 2 + 3", "x * 3 + 2"),
        ("RANGED", '1, "high": 9', '9, "high": 1'),
        ("RANGED", "[0, 0, 1]", "[0, 1, 1]"),
        ("RANGED", "one=x, two=x", "two=x, one=x"),
        ("skipping", "continue", "break"),
        ("skipping", "is None or", "is None and"),
        ("skipping", "is None", "is not None"),
        ("skipping", "row!r", "row!s"),
        ("skipping", '("a", "b")', '("a", "c")'),
        ("skipping", "rows[1:],", "rows[:1],"),
        ("deciding", "b is not None", "b is     None"),
        ("deciding", "if     a or", "if not a or"),
        ("deciding", "a or  any", "a and any"),
        ("deciding", "if not each", "if     each"),
        ("deciding", "return     a", "return not a"),
        ("deciding", "if     0 < a", "if not 0 < a"),
        ("deciding", "assert b is", "return b is"),
        ("deciding", "return a if", "assert a if"),
        ("deciding", "return a if", "raise  a if"),
        ("deciding", "a and b", "a or  b"),
        ("deciding", "b, a in b", "b, a is b"),
        ("deciding", "if not a in b", "if     a in b"),
        ("deciding", "each is     None", "each is not None"),
        ("deciding", "if     b else", "if not b else"),
        ("totals", "0 < row", "1 < row"),
        ("totals", "row % 2", "row % 3"),
        ("countdown", "start, 0, -1", "start, -1, 0"),
        ("totals", "row % 2 for row in rows", "row % 2 for row in rows if row"),
        (
            "totals",
            "[row for row in rows if is_kept(row)]",
            "[-row for row in rows if is_kept(row)]",
        ),
        ("countdown", "yield from", "return    "),
        ("countdown", "def countdown", "def count_down"),
    ],
)
def test_a_text_with_another_version_of_a_function_is_refused(python, name, old, new):
    """Release 0.6 has recorded the hash of the edited file with a lambda from before the edit."""
    assert old in TEXT
    assert refused(codes_of(python, TEXT.replace(old, new))) == [name]


@each_python
def test_a_lambda_is_never_taken_for_its_neighbour(python):
    codes = codes_of(python, TEXT.replace("lambda: 0, lambda: 1", "lambda: 2, lambda: 1"))
    assert refused(codes) == ["ZERO"]
    assert [FunctionType(codes[name], {})() for name in ("ONE", "EMPTY")] == [1, []]


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "latin-1"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_the_text_is_found_in_a_moved_file_as_people_save_it(
    tmp_path, monkeypatch, encoding, newline
):
    text = f"# coding: {encoding.removesuffix('-sig')}, Zoë\n{TEXT}"
    assert refused(codes_of("3.11", text, is_provided=False)) == NAMES
    (tmp_path / "shop.py").write_text(text.rstrip("\n"), encoding, newline=newline)
    monkeypatch.syspath_prepend(tmp_path)
    assert refused(codes_of("3.11", text, is_provided=False)) == []
    assert [*stored_code.used.values()] == [text.encode()], "journals keep the text from now on"


@each_python
def test_recompiled_code_keeps_its_bytecode_for_hashes_and_for_its_first_python(python):
    stored = next(x for x in STORED[python][CONSTANTS] if type(x) is list and "countdown" in x)
    code = codes_of(python, TEXT)["countdown"]
    assert code_objects.content_of(code)[0] == stored[CONSTANTS - 1]
    _make, parts, *_file, version = code_objects.reduce(code, None)
    assert ([*parts], version) == (stored, python)


def test_a_text_that_this_python_rejects_is_refused():
    assert refused(codes_of("3.11", TEXT + "print 1\n")) == NAMES


@pytest.fixture
def export(monkeypatch):
    """Return a function that pickles a definition as another Python would."""

    def export(definition):
        with monkeypatch.context() as patch:
            patch.setattr(code_objects, "PYTHON", "3.99")
            return functions.export(definition)[1]

    return export


def without_source(text):
    exec(text, names := {"__name__": "__main__"})
    return names["subject"]


def test_a_placeholder_raises_and_pickles_as_the_code_that_it_stands_for(export, monkeypatch):
    loaded = functions.load(export(without_source("subject = (lambda by: lambda x: x + by)(1)")))
    for use in (lambda: loaded(2), lambda: foreign_code.checked({"key": [loaded]})):
        with pytest.raises(ForeignCodeError, match=r"Python 3\.99, .* it has no source file"):
            use()
    again = functions.export(loaded)[1]
    monkeypatch.setattr(code_objects, "PYTHON", "3.99")
    assert functions.load(again)(2) == 3


def test_a_replay_cannot_hide_the_call_of_a_placeholder(export):
    loaded = functions.load(export(without_source("subject = lambda: 1")))
    with pytest.raises(ForeignCodeError), foreign_code.refusing_calls():  # noqa: SIM117
        with pytest.raises(ForeignCodeError):
            loaded()


def test_the_tables_forget_the_code_that_is_gone(export):
    gc.collect()
    before = len(foreign_code.placeholders), len(code_objects._origins)
    functions.load(export(without_source("subject = lambda: 1")))
    gc.collect()
    assert (len(foreign_code.placeholders), len(code_objects._origins)) <= before


def records():
    @dataclasses.dataclass
    class Base:
        name: str
        unit: typing.ClassVar[str] = "cent"

    @dataclasses.dataclass(kw_only=True, unsafe_hash=True)
    class Line(Base):
        scale: dataclasses.InitVar[int] = 2
        tags: tuple = dataclasses.field(default_factory=lambda: ("new",), repr=False)
        cents: int = dataclasses.field(default=0, init=False, compare=False)

        def __post_init__(self, scale):
            self.cents = 5 * scale

    @dataclasses.dataclass(frozen=True, order=True)
    class Frozen:
        rank: int

        def __repr__(self):
            return f"rank {self.rank}"

    class Pair(typing.NamedTuple):
        left: int
        right: int = 2

    return Line, Frozen, Pair, collections.namedtuple("Row", "first def", rename=True)


def uses_of(line, frozen, pair, row):
    class Child(frozen):
        pass

    (child := Child(1)).note = "a subclass may have other attributes"
    with pytest.raises(dataclasses.FrozenInstanceError):
        child.rank = 2
    return [
        *(repr(line("a", scale=3)).split(".")[-1], line("a").tags, line("a") == line("a", scale=9)),
        *(hash(line("a")), repr(sorted([frozen(2), frozen(1)])), len({frozen(1), frozen(1)})),
        *(repr(pair(1)._replace(left=3)), pair._make([5, 6])._asdict(), repr(row(1, 2))),
    ]


def test_generated_methods_are_generated_again(export, monkeypatch):
    from cloudpickle import cloudpickle

    originals = records()
    data = export(originals)
    monkeypatch.setattr(cloudpickle, "_DYNAMIC_CLASS_TRACKER_BY_ID", {})  # As in a new process.
    loaded = foreign_code.checked(functions.load(data))
    assert not {*loaded} & {*originals}
    assert uses_of(*loaded) == uses_of(*originals)


def test_a_function_names_the_text_that_was_imported_and_not_a_later_edit(
    tmp_path, monkeypatch, export
):
    (path := tmp_path / "edited_rules.py").write_text(text := "subject = lambda cents: cents + 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    source_finder.SourceFinder().install()
    subject = importlib.import_module("edited_rules").subject
    del sys.modules["edited_rules"]
    path.write_text(text.replace("+ 1", "* 100"))
    assert functions.load(export(subject))(2) == 3
