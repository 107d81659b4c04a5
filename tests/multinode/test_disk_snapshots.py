"""Nodes start from old copies of their journals and of the GCS. tests/sim has more cases."""

import shutil
from pathlib import Path

import pytest

from tests.multinode.test_revival import (
    DURABLE,
    ON_SLOT,
    REPLICATED,
    SLOT,
    add,
    create,
    journals,
    problems,
    stop,
    why_missing,
)
from tests.multinode.test_voters import start
from tests.waiting import wait_until

pytestmark = pytest.mark.timeout(150)


def snapshot(node):
    """Return a function that puts the node's present files back."""
    directory = Path(node["directory"])

    def stored():
        paths = [*directory.glob("*journal*"), *directory.glob("cluster-gcs/**/*")]
        return [path for path in paths if path.is_file()]

    files = {path: path.read_bytes() for path in stored()}

    def restore():
        for path in stored():
            path.unlink()
        for path, data in files.items():
            path.parent.mkdir(0o700, exist_ok=True)
            path.touch(0o600)
            path.write_bytes(data)

    return restore


def start_worker(place, head):
    return start(place, "b", "--join", head["address"], *SLOT)


@pytest.mark.parametrize(("restarts", "is_late"), [(0, False), (2, False), (0, True), (1, True)])
def test_a_snapshot_of_the_head_takes_the_catalog_back_too(place, restarts, is_late):
    head = start(place, "a", "--head")
    worker = start_worker(place, head)
    total = create(head, **REPLICATED, **ON_SLOT)
    restore = snapshot(head)
    for left in range(restarts, -1, -1):
        total = add(head)
        stop(place, worker)
        stop(place, head)
        if not left:
            restore()
        head, old = start(place, "a", "--head"), journals(head)
        if is_late and not left:
            wait_until(lambda: not any(map(Path.exists, old)))  # noqa: B023
        current, worker = journals(worker), start_worker(place, head)
    if is_late:
        wait_until(lambda: "snapshot" in problems(place, worker))
        assert all(map(Path.exists, current))
    else:
        assert add(head) == total + 1


def test_a_stop_records_the_last_call_and_a_salvage_accepts_the_old_state(place, tmp_path):
    head = start(place, "a", "--head")
    worker = start_worker(place, head)
    create(head, **DURABLE, **ON_SLOT)
    restore = snapshot(worker)
    assert add(head) == 4
    stop(place, worker)
    restore()
    worker = start_worker(place, head)
    wait_until(lambda: "snapshot" in problems(place, worker))
    assert "--salvage" in why_missing(worker)
    place.run("state", worker["directory"], "--salvage", str(tmp_path / "new"))
    for path in journals(worker):
        shutil.copy(tmp_path / "new" / path.name, path)
    wait_until(lambda: "snapshot" not in problems(place, worker))
    assert add(head) == 4


@pytest.mark.parametrize("options", [DURABLE, pytest.param(REPLICATED, marks=pytest.mark.long)])
def test_a_gcs_from_before_the_creation_deletes_no_journal(place, options):
    head = start(place, "a", "--head")
    worker = start_worker(place, head)
    place.run("delete-state", "x", "--namespace", "x")  # The catalog gets its id.
    restore = snapshot(head)
    total = create(head, **options, **ON_SLOT)
    stop(place, worker)
    stop(place, head)
    restore()
    head = start(place, "a", "--head")
    worker = start_worker(place, head)
    log = Path(worker["directory"], "node.log")
    wait_until(lambda: "disk snapshot" in log.read_text() or not journals(worker))
    assert journals(worker)
    if options is DURABLE:
        wait_until(lambda: "is revived" in log.read_text())
        assert add(head) == total + 1
    else:
        assert "before its GCS was replaced" in problems(place, worker)
