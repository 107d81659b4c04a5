"""Plays every row of the tables in docs/reference/gateway.md to the gateway's state machine.

The actor is built from the page's code. A row lists what a client sends and every reply that it
gets. The fourth frame is written as its decoded MessagePack value, and … matches any text.
"""

import asyncio
import re
import struct
from datetime import UTC, datetime
from fractions import Fraction
from typing import Any

import msgpack
import numpy
import pytest

from tests.house.sources import ROOT
from tests.zray.gateway.world import World
from zray.gateway.exports import Exports

PAGE = (ROOT / "docs/reference/gateway.md").read_text(encoding="utf-8")
TABLE = re.compile(r"^\| (you send|a method returns) \|.*\n\| -.*\n((?:\|.*\n)+)", re.MULTILINE)
CELLS = re.compile(r"(?<!\\)\|")
ANY_TEXT = re.compile('(?<="message": )…')
CLIENT = b"\0client"


class Raw(bytes):
    """A frame that is sent without packing."""


def ext(code: int, fields: list[Any]) -> msgpack.ExtType:
    return msgpack.ExtType(code, msgpack.packb(fields))


WORDS = {
    "nil": None,
    "ext": ext,
    "time": lambda seconds: msgpack.Timestamp(seconds),
    "doubles": lambda *numbers: struct.pack(f"<{len(numbers)}d", *numbers),
    "raw": lambda text: Raw(text.encode("latin-1")),
    "each": lambda count: range(1, count + 1),
    "numpy": numpy,
    "datetime": datetime,
    "UTC": UTC,
    "Fraction": Fraction,
}


def rows(head: str) -> list[tuple[str, str]]:
    """Return the first two cells of each row of the tables with this first heading."""
    found = [
        tuple(cell.strip() for cell in CELLS.split(line)[1:3])
        for name, lines in TABLE.findall(PAGE)
        if name == head
        for line in lines.splitlines()
    ]
    return [(left, right) for left, right in found]


def meant(text: str) -> list[tuple[Any, ...]]:
    """Parse a cell into messages, each a tuple of decoded frames."""
    lines = [line for line in text.split("<br>") if line]
    assert all(line[0] == line[-1] == "`" for line in lines), (
        f"{text}: expected one code span per message"
    )
    texts = [ANY_TEXT.sub("'…'", line[1:-1]) for line in lines]
    return [eval(f"({text},)", dict(WORDS)) for text in texts]


def sent(message: tuple[Any, ...]) -> list[list[bytes]]:
    """Encode a message as a client sends it, or as several messages if it uses ``each``."""
    many = next((part for part in message if isinstance(part, range)), None)
    if many is not None:
        every = [[str(n) if part is many else part for part in message] for n in many]
        return [frames for one in every for frames in sent(tuple(one))]
    value_at = value_place(message)
    return [[frame(part, at == value_at) for at, part in enumerate(message)]]


def value_place(message: tuple[Any, ...]) -> int:
    """Return the index of the MessagePack frame, or the number of frames if there is none."""
    at = 1 if message[0] == "" else 0
    return len(message) if message[at].startswith("MDPC") else at + 3


def frame(part: Any, is_value: bool) -> bytes:
    if is_value and not isinstance(part, Raw):
        return msgpack.packb(part)
    return part.encode() if isinstance(part, str) else part


def read(frames: list[bytes], value_at: int) -> tuple[Any, ...]:
    """Decode the frames of a reply."""
    return tuple(
        msgpack.unpackb(each, strict_map_key=False)
        if at == value_at
        else each.decode()
        if at < value_at
        else each
        for at, each in enumerate(frames)
    )


def fits(got: Any, pattern: Any) -> bool:
    """Return whether a reply matches the page's pattern."""
    if isinstance(pattern, str) and "…" in pattern:
        parts = map(re.escape, pattern.split("…"))
        return isinstance(got, str) and re.fullmatch(".+".join(parts), got, re.DOTALL) is not None
    if isinstance(pattern, dict) and isinstance(got, dict):
        return pattern.keys() == got.keys() and all(fits(got[key], pattern[key]) for key in got)
    return type(got) is type(pattern) and got == pattern


@pytest.fixture
def world():
    (code,) = re.findall(r"^```py\n(class Prices:.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    names: dict[str, Any] = {"asyncio": asyncio}
    exec(code, names)
    actors = {"prices": names["Prices"](), "secret": names["Prices"]()}
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    made = World(actors, Exports(["prices"]))
    yield made
    made.close()
    asyncio.set_event_loop(None)
    loop.close()


def ids(cells: list[tuple[str, str]]) -> list[str]:
    return [left for left, _right in cells]


@pytest.mark.parametrize(("sends", "gets"), rows("you send"), ids=ids(rows("you send")))
def test_a_client_gets_the_documented_replies(world: World, sends: str, gets: str):
    expected = meant(gets)
    for message in meant(sends):
        world.say(CLIENT, *sent(message))
        world.work()
    got = world.hear(CLIENT)
    value_at = value_place(expected[0]) if expected else 3
    answers = [read(frames, value_at) for frames in got]
    assert len(answers) == len(expected), answers
    for answer, pattern in zip(answers, expected, strict=True):
        assert len(answer) == len(pattern), answer
        assert all(map(fits, answer, pattern)), f"{answer}\ndoes not match\n{pattern}"


@pytest.mark.parametrize(("returns", "gets"), rows("a method returns"))
def test_a_result_is_encoded_as_documented(world: World, returns: str, gets: str):
    value = eval(returns.strip("`"), dict(WORDS))
    world.actors["prices"] = type("Any", (), {"__call__": lambda self: value})()
    world.say(CLIENT, [b"ZR1", b"1", b"prices", b"\x90"])
    (got,) = world.hear(CLIENT)
    answer = read(got[2:], 1)
    (pattern,) = meant(gets)
    assert len(answer) == len(pattern)
    assert all(map(fits, answer, pattern)), f"{answer}\ndoes not match\n{pattern}"


def test_every_table_except_the_frame_layout_and_the_flags_is_tested():
    tables = re.findall(r"^\| (.*?) \|.*\n\| ---", PAGE, re.MULTILINE)
    assert sorted(tables) == ["a method returns", "flag", "option", *["you send"] * 4, "| frames"]
    assert len(rows("you send")) > 20
