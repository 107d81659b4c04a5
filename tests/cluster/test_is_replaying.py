"""Tests RuntimeContext.is_replaying, with which an actor avoids repeating an outside effect."""

import os
import subprocess
import threading

import pytest

import zray
from tests.cluster.nodes import COMMAND
from tests.waiting import wait_until
from zray.util import state

pytestmark = pytest.mark.slow


def get(refs):
    return zray.get(refs, timeout=60)


def note(path, what):
    with open(path, "a") as file:
        file.write(f"{what}:{zray.get_runtime_context().is_replaying}\n")


class Desk:
    def __init__(self, path):
        self.path = path

    def __setstate__(self, saved):
        vars(self).update(saved)
        assert not zray.get_runtime_context().is_replaying

    def __zray_start__(self):
        note(self.path, "start")

    def order(self):
        note(self.path, "order")

    @zray.method(num_returns=2)
    def pair(self):
        for _ in range(2):
            yield note(self.path, "pair")

    def crash_once(self):
        is_first = "crash" not in self.path.read_text()
        note(self.path, "crash")
        if is_first:
            os._exit(1)


@pytest.mark.quick
@pytest.mark.parametrize("isolation", ["process", "shared"])
@pytest.mark.parametrize("recovery", ["replay", "state"])
def test_only_completed_calls_are_shown_as_replayed(node, tmp_path, recovery, isolation):
    desk = zray.remote(Desk).options(recovery=recovery, isolation=isolation).remote(tmp_path / "a")
    get([desk.order.remote(), *desk.pair.remote()])
    get([desk.crash_once.remote(), desk.order.remote()])
    replayed = ["order:True", "pair:True", "pair:True"] if recovery == "replay" else []
    assert (tmp_path / "a").read_text().split() == [
        *("start:False", "order:False", "pair:False", "pair:False", "crash:False"),
        *("start:False", *replayed, "crash:False", "order:False"),
    ]


def test_a_constructor_is_shown_as_replayed_only_if_it_had_returned(node, tmp_path):
    @zray.remote(recovery="replay")
    class Unpicklable:
        def __init__(self, path):
            self.lock, is_first = threading.Lock(), not path.exists()
            note(path, "init")
            if is_first:
                os._exit(1)

    actor = Unpicklable.options(name="unpicklable").remote(path := tmp_path / "notes")
    wait_until(
        lambda: state.list_actors(filters=[("name", "=", "unpicklable"), ("state", "=", "ALIVE")])
    )
    zray.kill(actor, no_restart=False)
    get(actor.__ray_ready__.remote())
    assert path.read_text().split() == ["init:False", "init:False", "init:True"]


def test_a_task_and_a_driver_never_replay(node):
    assert get(zray.remote(lambda: zray.get_runtime_context().is_replaying).remote()) is False
    assert zray.get_runtime_context().is_replaying is False


def test_the_replay_command_shows_its_calls_as_replayed(node, tmp_path):
    path, exported = tmp_path / "notes", tmp_path / "exported"
    desk = zray.remote(Desk).options(name="desk", recovery="replay").remote(path)
    get(desk.order.remote())
    directory = ("--dir", zray.get_runtime_context().gcs_address)
    for words in (("desk", *directory), ("desk", "--export", exported, *directory), (exported,)):
        subprocess.run([*COMMAND, "replay", *words], check=True, capture_output=True)
    orders = [line for line in path.read_text().split() if line.startswith("order")]
    assert orders == ["order:False", "order:True", "order:True"]
