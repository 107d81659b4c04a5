"""Tests that the state API counts every task and call in the right state."""

from pathlib import Path
from typing import Any

import pytest

import zray
from tests import probes
from tests.cluster.observing import keep_printed
from tests.waiting import wait_until
from zray import errors
from zray.util import state
from zray.util.placement_group import placement_group, remove_placement_group

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.any_driver, pytest.mark.slow]

MANY = 2500


def counts(name: str) -> dict[str, int]:
    groups = state.summarize_tasks(raise_on_missing_output=False)["summary"]
    live = [each for each in groups if each["state"] not in ("FINISHED", "FAILED")]
    return {each["state"]: each["count"] for each in live if each["name"] == name}


@zray.remote(num_cpus=0, max_restarts=1)
class Writer:
    def __init__(self, gate: Path | None = None) -> None:
        if gate is not None and zray.get_runtime_context().was_current_actor_reconstructed:
            wait_until(gate.exists, 50)

    def block(self, gate: Path) -> None:
        wait_until(gate.exists, 50)

    def write(self, _data: Any = None) -> None:
        pass

    def lines(self) -> Any:
        yield from range(1000)


@zray.remote(num_cpus=0)
def block(gate: Path) -> None:
    wait_until(gate.exists, 50)


@zray.remote
def later(_value: Any) -> None:
    pass


@zray.remote
def numbers() -> Any:
    yield from range(1000)


@pytest.mark.parametrize("data", [None, bytes(4000)], ids=["small", "large"])
def test_a_long_mailbox_is_counted_exactly(tmp_path: Path, data: bytes | None) -> None:
    writer = Writer.remote()
    zray.get(writer.write.remote())
    writer.block.remote(tmp_path / "gate")
    refs = [writer.write.remote(data) for _ in range(MANY)]
    wait_until(lambda: counts("Writer.write") == {"SUBMITTED_TO_WORKER": MANY}, 30)
    (tmp_path / "gate").touch()
    zray.get(refs)


def test_tasks_and_calls_that_wait_in_the_caller_are_counted_exactly(tmp_path: Path) -> None:
    argument = block.remote(tmp_path / "gate")
    unplaced, waiting = Writer.remote(argument), Writer.remote()
    refs = [unplaced.write.remote() for _ in range(MANY)]
    refs += [waiting.write.remote(argument), *(waiting.write.remote() for _ in range(MANY))]
    refs += [*(later.remote(argument) for _ in range(MANY)), *later.map([argument] * 10)]
    calls = {"PENDING_NODE_ASSIGNMENT": MANY, "PENDING_ARGS_AVAIL": MANY + 1}
    wait_until(lambda: counts("Writer.write") == calls, 30)
    wait_until(lambda: counts("later") == {"PENDING_ARGS_AVAIL": MANY + 10}, 30)
    (tmp_path / "gate").touch()
    zray.get(refs)


def test_an_actor_is_restarting_until_its_constructor_has_ended(tmp_path: Path) -> None:
    writer = Writer.remote(tmp_path / "gate")
    zray.get(writer.write.remote())
    zray.kill(writer, no_restart=False)

    def row() -> Any:
        return state.get_actor(probes.actor_id(writer))

    wait_until(lambda: row()["num_restarts"] == 1 and row()["worker_id"], 30)
    assert row()["state"] == "RESTARTING"
    assert "RESTARTING" in str(state.why(writer))
    (tmp_path / "gate").touch()
    wait_until(lambda: row()["state"] == "ALIVE", 30)


@pytest.mark.parametrize("kind", ["task", "method"])
def test_why_says_that_a_generator_waits_for_its_reader(kind: str) -> None:
    writer = Writer.remote()
    items = numbers.remote() if kind == "task" else writer.lines.remote()
    wait_until(lambda: "a generator that waits for its reader" in str(state.why(items)), 30)
    assert zray.get(list(items)) == list(range(1000))


def test_waiting_groups_and_their_actors_produce_one_warning_that_names_the_cause(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    printed = keep_printed(monkeypatch)
    groups = [placement_group([{"CPU": 2 - index / 100}]) for index in range(20)]
    actors = [Writer.options(placement_group=group).remote() for group in groups]
    ready = [group.ready() for group in groups]
    wait_until(lambda: "can't begin" in printed.getvalue(), 30)
    for _ in range(3):
        (placed,), _waiting = zray.wait(ready, timeout=30)
        at = ready.index(placed)
        zray.get(actors.pop(at).write.remote(), timeout=30)
        del ready[at]
        assert "its placement group" in str(state.why(actors[-1]))
        assert "its placement group" in str(state.why(ready[-1]))
        remove_placement_group(groups.pop(at))
    (line,) = [line for line in printed.getvalue().splitlines() if "can't begin" in line]
    assert "placement groups keep" in line
    for group in reversed(groups):
        remove_placement_group(group)
    with pytest.raises(errors.TaskPlacementGroupRemovedError):
        zray.get(ready[-1], timeout=30)
