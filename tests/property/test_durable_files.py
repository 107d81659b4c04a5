"""Damages the files of a durable directory, and cuts its power, at seeded random places."""

import os
import random
import tarfile
from contextlib import closing
from pathlib import Path

import lmdb
import pytest

from tests.property.durable_model import (
    NAMES,
    Disk,
    Table,
    files_of,
    random_changes,
    updated,
    write_files,
)
from tests.tiers import sweep
from zray.actors.keyed import database
from zray.actors.keyed.database import StateDatabase
from zray.cli import state
from zray.cli.state_files import read_directory
from zray.cli.state_salvage import salvage
from zray.errors import DurabilityError
from zray.journal import durable_directory, durable_files, durable_journal, journal
from zray.journal.cells import DONE
from zray.journal.checkpoints import DatabaseAnchor
from zray.journal.journal import DamagedFileError, read_journal

pytestmark = pytest.mark.slow

PAGE = 4096


@pytest.fixture(autouse=True)
def _no_real_syncs(monkeypatch):
    for name in ("fsync", "fdatasync", "posix_fadvise"):
        monkeypatch.setattr(os, name, lambda *_arguments: None)


def reboot(monkeypatch):
    boot = os.urandom(16)
    monkeypatch.setattr(durable_journal, "boot_id", lambda: boot)


def read(directory, name):
    with closing(Table(directory, name)) as table:
        return table.read()


def fill(directory, rng):
    """Return all states that each actor has had, and the files after each call."""
    history, copies = {name: [{}] for name in NAMES}, []
    for name in NAMES * 2:
        with closing(Table(directory, name)) as table:
            for _ in range(6):
                table.update(changes := random_changes(rng), rng)
                history[name].append(updated(history[name][-1], changes))
                copies.append(files_of(directory))
    return history, copies


def flipped(data, at, rng):
    return data[:at] + bytes([data[at] ^ 1 << rng.randrange(8)]) + data[at + 1 :]


def damages(file, copies, rng):
    """Yield a description and the damaged content, which is None for a missing file."""
    data = copies[-1][file]
    used = len(data.rstrip(b"\0"))
    yield "missing", None
    for size in (0, used // 2, rng.randrange(used), (used - 1) // PAGE * PAGE):
        yield f"shortened to {size}", data[:size]
    older = [each[file] for each in copies if each.get(file, data) != data]
    for old in [*older[:1], *older[-1:], *rng.sample(older, min(2, len(older)))]:
        yield "stale", old
        at = rng.randrange(min(len(old), used)) // PAGE * PAGE
        yield f"stale at {at}", data[:at] + old[at : at + PAGE] + data[at + PAGE :]
    for other in sorted(copies[-1].keys() - {file}):
        yield f"replaced by {other}", copies[-1][other]
    headers = [at for at in (*range(0, 104, 8), 1030, 2060, 3080) if at < used]
    pages = [min(rng.randrange(0, used, PAGE) + rng.randrange(24), used - 1) for _ in range(6)]
    for at in (*headers, *pages, *rng.sample(range(used), 8)):
        yield f"altered at {at}", flipped(data, at, rng)


@pytest.mark.parametrize("seed", sweep(range(40), in_ci=1))
def test_damage_gives_the_right_state_or_an_error_with_the_name_of_the_file(
    tmp_path, monkeypatch, seed
):
    rng, directory = random.Random(seed), tmp_path / "state"
    history, copies = fill(directory, rng)
    if seed % 2:
        reboot(monkeypatch)
    for file in sorted(copies[-1]):
        for damage, data in damages(file, copies, rng):
            print(file, damage)
            write_files(directory, updated(copies[-1], {file: data}))
            refusals = [each for name in NAMES if (each := refusal(directory, name, history))]
            assert all(file in each and "bug" not in each for each in refusals)
            assert refusals or damage not in ("missing", "shortened to 0")
            if refusals:
                check_salvage(directory, tmp_path / "salvaged", history, file)


def refusal(directory, name, history):
    before = files_of(directory)
    try:
        assert read(directory, name) == history[name][-1]
        return ""
    except (
        DamagedFileError,
        DurabilityError,
    ) as error:  # A worker turns the first into the second.
        text = str(error)
    assert files_of(directory) == before
    return text


def check_salvage(directory, target, history, file):
    before = files_of(directory)
    assert state.run(str(directory), state.StateRequest(True, None, []), as_json=True) == 1
    write_files(target, {})
    report = salvage(read_directory(str(directory)), str(target), [])
    assert files_of(directory) == before
    assert sorted(actor.name for actor in report.actors) == sorted(NAMES)
    for actor in report.actors:
        found, states = read(target, actor.name), history[actor.name]
        assert file.startswith(actor.name) or not actor.lost
        if not actor.lost:
            assert found == states[-1]
        elif actor.name == "replayed":
            assert found == states[actor.calls]
        else:
            assert all(any(each.get(key) == found[key] for each in states) for key in found)


def test_a_database_that_is_damaged_while_it_is_open_raises(tmp_path):
    fill(tmp_path, random.Random(0))
    with closing(Table(tmp_path, "shard")) as table:
        os.truncate(next(tmp_path.glob("*.keys")), 2 * PAGE)
        with pytest.raises(DurabilityError, match=r"\.keys is shortened"):
            table.read()


def test_files_from_before_a_deletion_neither_come_back_nor_delete_the_new_state(tmp_path):
    _history, copies = fill(tmp_path, random.Random(0))
    durable_directory.delete_state(durable_directory.prepare(str(tmp_path), "tests", "replayed"))
    deleted = files_of(tmp_path)
    assert read(tmp_path, "replayed") == {}
    new, file = files_of(tmp_path), next(tmp_path.glob("replayed*.journal")).name
    for name, old in ((file, copies[-1]), ("zray.manifest", deleted)):
        write_files(tmp_path, new | {name: old[name]})
        assert f"{name} is stale" in refusal(tmp_path, "replayed", {"replayed": [{}]})


@pytest.mark.parametrize("seed", sweep(range(60), in_ci=2))
def test_a_power_cut_at_any_write_keeps_the_acknowledged_state(tmp_path, monkeypatch, seed):
    rng, directory, files = random.Random(seed), tmp_path / "state", {}
    monkeypatch.setattr(journal, "_COMPACT_BYTES", 20_000)
    allowed, cuts = {name: [{}] for name in NAMES}, []

    def cut(disk):
        cuts.append((disk.after_power_cut(rng), dict(allowed)))

    for _boot in range(3):
        write_files(directory, files)
        with monkeypatch.context() as patch, closing(Disk(directory, patch, cut)):
            for name in NAMES:
                run_calls(directory, name, allowed, rng)
        reboot(monkeypatch)
        for files, states in cuts:
            write_files(directory, files)
            assert all(read(directory, name) in states[name] for name in NAMES)
        files, allowed = rng.choice(cuts)
        cuts.clear()


@pytest.mark.parametrize("seed", sweep(range(20), in_ci=1))
def test_a_compaction_survives_a_kill_or_a_power_cut_at_any_write(tmp_path, monkeypatch, seed):
    rng, directory, kills, cuts = random.Random(seed), tmp_path / "state", [], []
    monkeypatch.setattr(database, "_COMPACTED_BYTES_MIN", 1)
    current = {b"%d" % key: rng.randbytes(2000) for key in range(60)}
    steps = [dict.fromkeys([*current][3:]), *(random_changes(rng) for _ in range(5))]

    def interrupt(disk):
        kills.append((disk.after_kill(), allowed))
        cuts.append((disk.after_power_cut(rng), allowed))

    with closing(Table(directory, "shard")) as table:
        table.update(current, rng)
        while table.changed:
            table.update({}, rng)
    (path,) = directory.glob("*.keys")
    size = path.stat().st_size
    allowed = [current]
    with (
        monkeypatch.context() as patch,
        closing(Disk(directory, patch, interrupt)),
        closing(Table(directory, "shard")) as table,
    ):
        for changes in steps:
            allowed = [current, current := updated(current, changes)]
            table.update(changes, rng)
            allowed = [current]
    assert path.stat().st_size < size
    for images in (kills, cuts):
        for files, states in images:
            write_files(directory, files)
            assert read(directory, "shard") in states
        reboot(monkeypatch)


def run_calls(directory, name, allowed, rng):
    """Use an actor. At each moment, `allowed` has the states in which it may resume."""
    with closing(Table(directory, name)) as table:
        current = table.read()
        assert current in allowed[name]
        for _ in range(4):
            changes = random_changes(rng)
            allowed[name] = [current, current := updated(current, changes)]
            table.update(changes, rng)
            allowed[name] = [current]
    if rng.random() < 0.3:
        allowed[name] = [current, {}]
        durable_directory.delete_state(durable_directory.prepare(str(directory), "tests", name))
        allowed[name] = [{}]


def migrate(directory):
    """Open the actors of the fixture, and return their records and the shard's states."""
    found = {}
    for name in ("replay", "keyed/1"):
        spec = durable_directory.prepare(str(directory), "stored", name)
        with closing(durable_files.open_journal(spec)) as opened:
            found[opened.path] = [*opened.records()], opened.cells[DONE]
    path = f"{opened.path}.keys"
    with closing(StateDatabase(path, DatabaseAnchor(), is_durable=True, must_exist=True)) as rows:
        return found, dict(rows.scan(b"k"))


def test_the_migration_of_release_0_2_survives_a_kill_or_a_power_cut_at_any_step(
    tmp_path, monkeypatch
):
    wanted = tuple(f"killed/durable/{each}" for each in ("replay.", "keyed_1.", "zray.id"))
    with tarfile.open(Path(__file__).parents[1] / "multinode" / "release_0_2.tar.xz") as archive:
        members = (each for each in archive if each.name.startswith(wanted))
        write_files(
            tmp_path, {Path(each.name).name: archive.extractfile(each).read() for each in members}
        )
    journals = {
        str(path): ([*read_journal(path)], memoryview(path.read_bytes()[:PAGE]).cast("Q")[DONE])
        for path in tmp_path.glob("*.journal")
    }
    options = {"subdir": False, "lock": False, "readonly": True}
    with lmdb.open(str(next(tmp_path.glob("*.keys"))), **options) as old, old.begin() as rows:
        states = {key[1:]: value for key, value in rows.cursor() if key.startswith(b"k")}
    rng, kills, cuts = random.Random(0), [], []

    def interrupt(disk):
        kills.append(disk.after_kill())
        cuts.append(disk.after_power_cut(rng))

    reboot(monkeypatch)
    with monkeypatch.context() as patch, closing(Disk(tmp_path, patch, interrupt)):
        assert migrate(tmp_path) == (journals, states)
    assert len(states) > 100
    assert len(kills) > 20
    for images in (kills, cuts):
        for files in images:
            write_files(tmp_path, files)
            assert migrate(tmp_path) == (journals, states)
        reboot(monkeypatch)
