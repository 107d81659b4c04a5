"""Tests that a member that cannot be unpickled is named by its path in the value."""

import pickle
from typing import Any

import pytest

from zray.errors import NotInitializedError, SerializationError
from zray.serialization import blob
from zray.serialization.unreadable import unpickling_error


def fail() -> None:
    raise ValueError("not here")


class Unmakeable:
    def __reduce__(self) -> Any:
        return fail, ()


class Unsettable:
    def __init__(self) -> None:
        self.size = 1

    def __setstate__(self, state: Any) -> None:
        raise KeyError("size")


class Needy(dict[int, int]):
    def __init__(self, size: int) -> None:
        super().__init__()

    def __reduce__(self) -> Any:
        return Needy, (), None, None, iter([(1, 2)])


def refusal(data: bytes, what: str = "value") -> str:
    """Unpickle data that must fail, and return the error message."""
    with pytest.raises(Exception) as caught:
        pickle.loads(data)
    told = unpickling_error(data, caught.value, what)
    assert isinstance(told, SerializationError)
    return str(told)


@pytest.mark.parametrize(
    ("value", "why", "path"),
    [
        ({"a": [1, Unmakeable()]}, "ValueError: not here", "value['a'][1] ("),
        ((0, {"x": Unsettable()}), "KeyError: 'size'", "value[1]['x'] ("),
        ([(Needy(1),), 0], "missing 1 required", "value[0][0] ("),
        ([(Unmakeable(), 0), Unmakeable()], "ValueError", "value[1] (tests"),
    ],
)
def test_a_member_that_cannot_be_rebuilt_is_named(value: Any, why: str, path: str) -> None:
    text = refusal(pickle.dumps(value, 5))
    assert why in text
    assert path in text


def test_a_missing_class_is_named() -> None:
    data = pickle.dumps({"deep": [Unsettable()]}, 5).replace(b"Unsettable", b"Unsettably")
    assert "value['deep'][0] (tests" in refusal(data)


def test_arguments_are_named_by_position_or_keyword() -> None:
    assert "args[1] (" in refusal(pickle.dumps((0, Unmakeable()), 5), "args")
    assert "kwargs['x'] (" in refusal(pickle.dumps([(0,), {"x": Unmakeable()}], 5), "args")


def test_garbled_bytes_have_no_members() -> None:
    assert "at fault" not in refusal(b"\x80\x05garbled")


def test_blob_decode_names_the_member_and_passes_zray_errors_through() -> None:
    with pytest.raises(SerializationError, match=r"value\[0\] \("):
        blob.decode(pickle.dumps([Unmakeable()], 5))
    ended = NotInitializedError("ended")
    assert unpickling_error(b"\x80", ended) is ended


@pytest.mark.reaches("serialization.unreadable._NAMED_MAX", 2)
@pytest.mark.reaches("serialization.unreadable._VISITED_MAX", 5)
def test_an_ellipsis_shows_that_the_search_has_stopped() -> None:
    assert "…" not in refusal(pickle.dumps([Unmakeable(), Unmakeable(), 1]))
    assert "); …" in refusal(pickle.dumps([Unmakeable() for _ in range(3)]))
    assert "); …" in refusal(pickle.dumps([Unmakeable(), *range(10)]))
