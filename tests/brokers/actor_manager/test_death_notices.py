"""Tests that an idle caller learns of an incarnation's end before it sends the next call."""

from typing import Any, cast

import pytest

from tests.wire import plain
from zray.brokers.actor_manager.death_notices import send_states
from zray.brokers.actor_manager.manager import ALIVE, RESTARTING, STARTING
from zray.brokers.processes.sender import ProcessSender
from zray.protocol import messages
from zray.protocol.codec import encode
from zray.protocol.rows import ActorStatus

ACTOR, CALLER, WORKER = b"a" * 16, b"c" * 8, b"w" * 8


class Heard:
    """A fake node that records control channel messages."""

    def __init__(self) -> None:
        self.told: list[Any] = []

    def notify(self, process: bytes, message: Any) -> None:
        assert (process, type(message)) == (CALLER, messages.IncarnationsEnded)
        self.told += plain(encode(message))[1:]

    def send(self, process: bytes, message: Any) -> None:
        assert (process, type(message), len(message.states)) == (CALLER, messages.ActorState, 1)


@pytest.mark.parametrize(
    ("state", "incarnation", "begun", "told"),
    [
        (RESTARTING, 1, None, [[[ACTOR, 0]]]),
        (STARTING, 2, None, [[[ACTOR, 1]]]),
        (STARTING, 0, None, []),
        (RESTARTING, 1, 7, []),
        (ALIVE, 1, None, []),
    ],
    ids=["awaits placement", "placed immediately", "first incarnation", "already known", "stale"],
)
def test_the_end_of_an_incarnation_is_announced_if_the_started_calls_are_unknown(
    state: str, incarnation: int, begun: int | None, told: list[Any]
) -> None:
    node = Heard()
    row = [ACTOR, state, WORKER, "endpoint", incarnation, b"", begun]
    send_states(cast(ProcessSender, node), CALLER, [ActorStatus(*row)])
    assert node.told == told
