"""Tests Majordomo clients of the gateway, beyond the documented examples."""

from typing import Any

import pytest

from tests.zray.gateway.world import World
from zray import errors
from zray.gateway.exports import Exports


class Echo:
    def __call__(self, *frames: bytes) -> Any:
        return [*frames, b"end"]

    def text(self, _frame: bytes) -> str:
        return "text"

    def items(self, _frame: bytes) -> Any:
        yield b"item"


@pytest.fixture
def world() -> World:
    return World({"echo": Echo()}, Exports(["echo", "gone"]))


def test_frames_pass_unchanged_in_both_directions(world: World):
    world.say(b"a", [b"", b"MDPC01", b"echo", b"\0\xff", b""], [b"", b"MDPC01", b"echo", b"2"])
    assert world.hear(b"a") == [
        [b"", b"MDPC01", b"echo", b"\0\xff", b"", b"end"],
        [b"", b"MDPC01", b"echo", b"2", b"end"],
    ]


@pytest.mark.parametrize(
    ("service", "says"),
    [
        (b"echo.text", "bytes or a list of them, and not str"),
        (b"echo.items", "cannot come from a generator"),
        (b"gone", "ActorNotFoundError"),
    ],
)
def test_an_error_is_logged_and_gets_no_reply(world: World, service: bytes, says: str):
    world.say(b"a", [b"MDPC02", b"\1", service, b"body"])
    assert world.hear(b"a") == []
    assert says in world.notes[-1]
    assert not world.gateway.clients[b"a"].calls


@pytest.mark.parametrize(
    "frames", [[b"MDPC01"], [b"MDPC01", b"echo"], [b"MDPC02", b"\2", b"echo", b"1"], [b"MDPC02"]]
)
def test_a_malformed_request_is_dropped_and_counted(world: World, frames: list[bytes]):
    world.say(b"a", frames)
    assert world.hear(b"a") == []
    assert world.gateway.refused["another protocol"] == 1


def test_mmi_reports_404_for_a_missing_exported_actor(world: World):
    world.say(b"a", [b"", b"MDPC01", b"mmi.service", b"gone"])
    assert world.hear(b"a") == [[b"", b"MDPC01", b"mmi.service", b"404"]]


def test_mmi_does_not_report_404_for_a_failed_lookup(world: World):
    world.say(b"a", [b"", b"MDPC01", b"mmi.service", b"echo"])
    world.gateway.commands.lookups.clear()
    world.gateway.on_lookup_failed("echo", errors.ClusterError("the GCS does not answer"))
    assert world.hear(b"a") == []
    assert "the GCS does not answer" in world.notes[-1]
