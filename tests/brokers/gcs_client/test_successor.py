"""Tests how a node registers its successor with the GCS."""

from typing import Any

from msgspec.structs import astuple

from zray.brokers.gcs import commands as gcs_commands
from zray.brokers.gcs.commands import Command
from zray.brokers.gcs_client.session import Done
from zray.brokers.gcs_client.successor import SuccessorRegistration
from zray.errors import GcsUnavailableError

OWN, A, B = (bytes([each]) * 4 + bytes(4) for each in (1, 2, 3))


class World:
    """A fake GCS that replies on request."""

    def __init__(self) -> None:
        self.asked: list[tuple[Any, Done]] = []
        self.keeper = A
        self.told: list[bytes] = []
        self.succession = SuccessorRegistration(
            OWN, self._ask, lineage_replica=lambda: self.keeper, on_changed=self.told.append
        )

    def _ask(self, command: Command, done: Done) -> None:
        assert isinstance(command, gcs_commands.Successor)
        self.asked.append((astuple(command), done))

    def answer(self, *, error: GcsUnavailableError | None = None) -> Any:
        fields, done = self.asked.pop(0)
        done(None if error else True, error)
        return fields


def test_the_successor_is_registered_after_the_node_has_joined() -> None:
    world = World()
    world.succession.tick()
    assert not world.asked
    world.succession.on_joined(1)
    assert world.succession.successor == b""
    assert world.answer() == (OWN, 1, A)
    assert world.succession.successor == A
    world.succession.tick()
    assert not world.asked


def test_a_node_has_no_successor_while_a_change_is_pending() -> None:
    world = World()
    world.succession.on_joined(1)
    world.answer()
    world.keeper = B
    world.succession.tick()
    assert world.succession.successor == b""
    world.keeper = b""
    assert world.answer() == (OWN, 1, B)
    assert world.succession.successor == b"", "the node is no longer the successor"
    assert world.answer() == (OWN, 1, b"")
    assert not world.asked
    assert world.told == [A, b"", B, b""]


def test_the_registration_is_retried_after_a_timeout() -> None:
    world = World()
    world.succession.on_joined(1)
    world.answer(error=GcsUnavailableError("no answer"))
    world.succession.tick()
    world.answer()
    assert world.succession.successor == A


def test_a_reply_for_an_earlier_incarnation_is_ignored() -> None:
    world = World()
    world.succession.on_joined(1)
    world.succession.on_joined(2)
    world.answer()
    assert world.succession.successor == b""
    assert world.answer() == (OWN, 2, A)
    assert world.succession.successor == A
