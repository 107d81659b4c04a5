"""A new directory of tables is synced into its parent before its contents count as durable."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from zray.brokers.storage.lmdb_store import LmdbStore
from zray.brokers.storage.wal_store import open_wal_store
from zray.host import node_directory


@pytest.fixture
def synced(monkeypatch: pytest.MonkeyPatch) -> set[Path]:
    """Return the set that gets the path of each fsync()."""
    paths: set[Path] = set()
    monkeypatch.setattr(os, "fsync", lambda fd: paths.add(Path(f"/proc/self/fd/{fd}").readlink()))
    return paths


def test_the_directory_of_the_gcs(tmp_path: Path, synced: set[Path]) -> None:
    open_wal_store(tmp_path / "gcs").close(sync=False)
    assert tmp_path in synced


def test_the_tables_of_a_node_with_their_first_checkpoint(
    tmp_path: Path, synced: set[Path]
) -> None:
    with LmdbStore(tmp_path / "gcs") as store:
        store.checkpoint()
        assert tmp_path in synced


def test_the_directory_of_a_node(run_folder: Path, synced: set[Path]) -> None:
    node_directory.prepare(str(run_folder / "new" / "node"))
    assert {run_folder, run_folder / "new"} <= synced
    shutil.rmtree(run_folder / "new")
