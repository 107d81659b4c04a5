"""Tests the order of RPCs that the node defers because they arrive too early."""

from typing import Any

import pytest

from zray.brokers.processes.deferred_calls import DeferredRpcs
from zray.brokers.processes.registry import Process
from zray.protocol.ids import node_id, process_id

OWN = node_id(b"ours")
NO_STREAM: Any = None


def process(name: bytes) -> Process:
    return Process(process_id(OWN, name), "driver", 1, NO_STREAM, {})


ONE, OTHER = process(b"one "), process(b"oth ")


class World:
    """A node that defers every RPC once."""

    def __init__(self) -> None:
        self.early = DeferredRpcs(self.handle)
        self.obeyed: list[tuple[Process, bytes]] = []
        self.dead: list[Process] = []

    def handle(self, process: Process, packed: bytes) -> None:
        if not self.early.defer(process, packed):
            assert process not in self.dead, "a call from a dead process was handled"
            self.obeyed.append((process, packed))

    def dies(self, process: Process) -> None:
        self.early.flush_process(process)
        self.dead.append(process)


@pytest.fixture
def world() -> World:
    return World()


def test_a_deferred_rpc_waits_for_one_more_poll_of_the_streams(world: World) -> None:
    world.handle(ONE, b"1")
    world.early.retry(lambda: world.handle(OTHER, b"2"))
    assert world.obeyed == [(ONE, b"1")], (
        "a call that arrives during a tick waits for the next tick"
    )
    world.early.retry(lambda: None)
    assert world.obeyed == [(ONE, b"1"), (OTHER, b"2")]
    assert not world.early.waiting


def test_the_deferred_rpcs_of_a_process_are_handled_before_its_death(world: World) -> None:
    world.handle(ONE, b"1")
    world.handle(OTHER, b"2")
    world.handle(ONE, b"3")
    world.dies(ONE)
    assert world.obeyed == [(ONE, b"1"), (ONE, b"3")]
    world.early.retry(lambda: None)
    assert world.obeyed == [(ONE, b"1"), (ONE, b"3"), (OTHER, b"2")]


def test_a_death_found_by_the_second_poll_follows_the_deferred_rpcs(world: World) -> None:
    def read() -> None:
        world.handle(ONE, b"2")  # The process's last RPC, on the same stream.
        world.dies(ONE)

    world.handle(ONE, b"1")
    world.early.retry(read)
    assert world.obeyed == [(ONE, b"1"), (ONE, b"2")]
