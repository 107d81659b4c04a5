"""The values of Python 3.11 load although the standard library has changed, or are refused."""

import io
import itertools
import pickle
import typing
from decimal import Decimal
from pathlib import Path

import pytest

from zray.errors import SerializationError
from zray.protocol.code_ids import code_hash
from zray.serialization import blob, foreign_code, functions, older_pickles, stored_code

PICKLES, TEXT = pickle.loads(Path(__file__).with_name("older_values.pickle").read_bytes())


@pytest.fixture
def load(monkeypatch):
    monkeypatch.setattr(stored_code, "provided", {code_hash(TEXT): TEXT})
    return lambda name: foreign_code.checked(functions.load(PICKLES[name]))


def test_a_protocol_still_checks_its_members(load):
    class Box:
        def size(self): ...

    sized = load("protocol")
    assert (isinstance(Box(), sized), isinstance(3, sized)) == (True, False)


def test_forward_references_load_and_are_pickled_again(load):
    link, depth = functions.load(functions.export(load("references"))[1])
    assert depth(link(link(None))) == 2
    assert depth.__annotations__["link"] == typing.ForwardRef("Link") | None


@pytest.mark.parametrize("arguments", [(5,), (5, -2), (0.5, 0.25)])
def test_a_counter_is_pickled_as_older_pythons_have_done(load, arguments):
    assert next(load("count")) == 5
    next(counter := itertools.count(*arguments))
    copy = blob.decode(blob.to_bytes(blob.encode(counter)))
    assert [*itertools.islice(copy, 3)] == [*itertools.islice(counter, 3)]


def test_a_counter_of_other_numbers_is_refused():
    with pytest.raises(SerializationError, match="cannot pickle count"):
        blob.encode(itertools.count(Decimal(1)))


@pytest.mark.parametrize(
    ("data", "subject"), [(PICKLES["cycle"], "itertools"), (b"ctyping\n_gone\n.", "typing._gone")]
)
def test_what_this_python_lacks_is_refused_with_the_remedy(data, subject):
    with pytest.raises(SerializationError, match=f"{subject}.* once more on the older Python"):
        older_pickles.Unpickler(io.BytesIO(data)).load()
