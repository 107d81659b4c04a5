"""Tests `zray-node replay`, which shows and replays an actor's journal."""

import asyncio
import subprocess
from pathlib import Path

import pytest

import zray
from tests import probes
from tests.cluster.nodes import COMMAND
from tests.stored_data import NO_SOURCE, supply_source

CLASS = """
class Counter:
    def __init__(self, first):
        self.total = first

    def add(self, number):
        self.total += number{change}
        return self.total
"""


@pytest.fixture(scope="module")
def counter(node, tmp_path_factory):
    """Return a journaled actor that has been called, and the source file of its class."""
    path = tmp_path_factory.mktemp("code") / "counter.py"
    path.write_text(CLASS.format(change=""))
    names: dict[str, type] = {}
    exec(path.read_text(), names)
    actor = zray.remote(recovery="replay", name="counter")(names["Counter"]).remote(10)
    assert zray.get([actor.add.remote(each) for each in range(5)], timeout=20)[-1] == 20
    # This call flushes the results of the earlier ones to the journal.
    assert zray.get(actor.add.remote(0), timeout=20) == 20
    return actor, path


def replay(*arguments):
    command = [*COMMAND, "replay", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_replay_shows_each_call_with_its_result(counter):
    found = replay("counter", "--dir", probes.node_directory(), "--to", 4)
    assert found.returncode == 0, found.stderr
    *calls, state = found.stdout.splitlines()
    assert calls[0].split() == ["0", "__init__(10)", "->", "None"]
    assert calls[-1].split() == ["4", "add(3)", "->", "16"]
    assert state == "the state after that: total=16"


@pytest.mark.slow
def test_diff_compares_changed_code_with_an_exported_journal(counter, tmp_path):
    exported, changed = tmp_path / "counter.journal", tmp_path / "changed.py"
    found = replay("counter", "--dir", probes.node_directory(), "--export", exported)
    assert found.returncode == 0, found.stderr
    same = replay(exported, "--diff", f"{counter[1]}:Counter")
    assert same.returncode == 0, same.stdout + same.stderr
    changed.write_text(CLASS.format(change=" + (number == 3)"))
    differs = replay(exported, "--diff", f"{changed}:Counter")
    assert differs.returncode == 1
    assert "4 add(3) -> 17  <- the recorded result differs" in differs.stdout
    assert "add(4)" not in differs.stdout


def test_an_unknown_actor_name_is_reported(node):
    found = replay("nobody", "--dir", probes.node_directory())
    assert found.returncode == 2
    assert "nobody: no actor with a journal on this node matches" in found.stderr


@pytest.mark.mandatory
@pytest.mark.introspection
def test_a_journal_of_this_format_can_be_replayed_by_later_releases(place):
    journal = str(Path(__file__).with_name("format_1.journal"))
    assert NO_SOURCE in " ".join(place.run("replay", journal).stderr.split())
    supply_source(place, CLASS.format(change=""))
    found = place.run("replay", journal)
    assert found.returncode == 0, found.stderr
    assert found.stdout.splitlines()[-1] == "the state after that: total=20"


@pytest.mark.slow
def test_replay_runs_no_step_again(node, tmp_path):
    @zray.remote(recovery="replay", name="reader")
    class Reader:
        def read(self, path):
            return zray.step(path.read_text)

    (path := tmp_path / "price").write_text("before")
    reader = Reader.remote()
    zray.get([reader.read.remote(path), reader.read.remote(path)], timeout=20)
    path.unlink()
    found = replay("reader", "--dir", probes.node_directory())
    assert found.stdout.count("-> 'before'") == 2, found.stdout + found.stderr


@pytest.mark.slow
def test_replay_gives_a_generator_step_its_items(node, tmp_path):
    def lines(path):
        yield from path.read_text().split()
        return "end"

    async def lines_async(path):
        for each in lines(path):
            yield each

    async def read_async(path):
        return [each async for each in zray.step(lines_async, path)]

    @zray.remote(recovery="replay", name="lines")
    class Reader:
        def read(self, path):
            def with_result():
                yield (yield from zray.step(lines, path))

            return next(zray.step(lines, path)), *with_result(), *asyncio.run(read_async(path))

    (path := tmp_path / "lines").write_text("a b")
    reader = Reader.remote()
    zray.get(reader.read.remote(path), timeout=20)
    path.unlink()
    found = replay("lines", "--dir", probes.node_directory())
    assert "-> ('a', 'a', 'b', 'end', 'a', 'b')" in found.stdout, found.stdout + found.stderr


@pytest.mark.slow
def test_replay_gives_a_step_the_record_of_its_own_state(node):
    @zray.remote(recovery="replay", name="plane")
    class Plane:
        def __init__(self):
            self.seats = [[], []]

        def book(self):
            zray.step(lambda: self.seats[1]).append("ann")
            return self.seats

    plane = Plane.remote()
    zray.get(plane.book.remote(), timeout=20)
    found = replay("plane", "--dir", probes.node_directory())
    assert "-> [[], ['ann']]" in found.stdout, found.stdout + found.stderr
