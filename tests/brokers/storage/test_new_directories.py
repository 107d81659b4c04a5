"""Tests that a new directory is synced into its parent before its contents count as durable."""

import os
import shutil
from pathlib import Path

import pytest

from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.wal_store import open_wal_store
from zray.host import node_directory


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> set[Path]:
    """Return a set that records the path of each fsync()."""
    paths: set[Path] = set()
    monkeypatch.setattr(os, "fsync", lambda fd: paths.add(Path(f"/proc/self/fd/{fd}").readlink()))
    return paths


def test_a_new_gcs_directory_is_synced_into_its_parent(tmp_path: Path, synced: set[Path]) -> None:
    open_wal_store(tmp_path / "gcs").close(sync=False)
    assert tmp_path in synced


def test_the_first_checkpoint_syncs_the_directory_of_the_tables_into_its_parent(
    tmp_path: Path, synced: set[Path]
) -> None:
    with LmdbStore(tmp_path / "gcs") as store:
        store.checkpoint()
        assert tmp_path in synced


def test_a_new_node_directory_is_synced_into_its_parents(
    run_folder: Path, synced: set[Path]
) -> None:
    node_directory.prepare(str(run_folder / "new" / "node"))
    assert {run_folder, run_folder / "new"} <= synced
    shutil.rmtree(run_folder / "new")
