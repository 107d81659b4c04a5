"""Tests a node's directory: process ids, permissions and the default location."""

import json
import os
import tempfile
from pathlib import Path

import pytest

from zray.cli.join import free_directory
from zray.errors import NodeStartError
from zray.host import node_directory
from zray.host.node_directory import new_process_id, prepare
from zray.launch.node_address import check_accessible
from zray.protocol.ids import node_id, node_of


def test_a_new_process_id_encodes_the_node_of_the_directory(tmp_path: Path) -> None:
    node = node_id(b"home")
    (tmp_path / "node.json").write_text(json.dumps({"node": node.hex()}))
    made = {new_process_id(str(tmp_path)) for _ in range(20)}
    assert len(made) > 10
    assert {node_of(identity) for identity in made} == {node}
    assert node not in made


@pytest.mark.parametrize("said", [None, "", "[]", "{}", '{"node": "xyz"}', '{"node": 7}'])
def test_a_directory_without_a_valid_node_file_suggests_starting_a_node(
    tmp_path: Path, said: str | None
) -> None:
    if said is not None:
        (tmp_path / "node.json").write_text(said)
    with pytest.raises(NodeStartError, match=r"no node answers at .*zray-node start --dir"):
        new_process_id(str(tmp_path))


def volume(folder: Path, mode: int, *, had_a_node: bool = True) -> Path:
    """Create a directory with the permissions of a mounted volume."""
    folder.mkdir()
    if had_a_node:
        (folder / "node.lock").touch()
    folder.chmod(mode)
    return folder


def test_group_access_added_to_a_node_directory_by_a_mount_is_removed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Kubernetes adds group access to everything on a volume if the pod has an fsGroup."""
    folder = volume(tmp_path / "node", 0o2770)
    assert prepare(str(folder)) == str(folder)
    assert folder.stat().st_mode & 0o777 == 0o700
    assert "open to group" in capsys.readouterr().err


@pytest.mark.parametrize(("mode", "had_a_node"), [(0o777, True), (0o770, False)])
def test_a_directory_that_others_may_have_written_to_is_rejected(
    tmp_path: Path, mode: int, had_a_node: bool
) -> None:
    folder = volume(tmp_path / "node", mode, had_a_node=had_a_node)
    with pytest.raises(NodeStartError, match="chmod 700"):
        prepare(str(folder))
    assert folder.stat().st_mode & 0o777 == mode


@pytest.mark.skipif(os.getuid() != 0, reason="only root can create directories that root owns")
def test_the_root_of_a_volume_is_rejected_with_a_suggested_subdirectory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = volume(tmp_path / "volume", 0o2775)
    monkeypatch.setattr(os, "getuid", lambda: 1000)
    with pytest.raises(NodeStartError, match=rf"--dir {folder}/node"):
        prepare(str(folder))


def test_a_persistent_node_avoids_a_long_temporary_directory(
    monkeypatch: pytest.MonkeyPatch, run_folder: Path
) -> None:
    monkeypatch.delenv("ZRAY_TMPDIR", raising=False)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(run_folder))
    monkeypatch.setattr(tempfile, "tempdir", f"{run_folder}/{'x' * 100}")
    assert Path(node_directory.default_directory()).parent == run_folder
    monkeypatch.setenv("ZRAY_TMPDIR", "/data")
    assert Path(node_directory.default_directory()).parent == Path("/data")


def test_the_directory_of_another_user_is_reported_as_inaccessible(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("os.access", lambda path, mode: path != str(tmp_path))
    with pytest.raises(NodeStartError, match="closed to this user"):
        check_accessible(str(tmp_path))
    check_accessible(str(tmp_path / "nothing"))


def test_a_joining_node_does_not_take_the_directory_of_its_dead_join_target(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zray.net.addresses._source_address", lambda *_target: "10.0.0.8")
    wanted = tmp_path / "node"
    wanted.mkdir()
    (wanted / "node.port").write_text("6380\n")
    for here in ("127.0.0.1", "localhost", "10.0.0.8"):
        assert free_directory(str(wanted), [f"tcp://{here}:6380"]) == f"{wanted}-2"
        assert free_directory(str(wanted), [f"tcp://{here}:6381"]) == str(wanted)
    assert free_directory(str(wanted), ["tcp://10.0.0.7:6380"]) == str(wanted), (
        "the directory belongs to another machine"
    )


def test_a_socket_may_vanish_while_a_new_node_looks_for_leftovers(tmp_path, monkeypatch):
    (path := tmp_path / "driver.e").touch()
    entries = [*os.scandir(tmp_path)]
    path.unlink()
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", lambda _directory: entries)
        assert node_directory.stale_files(str(tmp_path)) == []
