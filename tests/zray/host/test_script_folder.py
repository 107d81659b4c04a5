"""Tests which files below a script's folder are sent to other machines."""

import json
import os
import sys
from types import SimpleNamespace

import pytest

from zray.client import script_modules
from zray.client.global_state import _SessionOptions
from zray.host import script_folder


def write(folder, *names, text=""):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def names(folder, **options):
    return [each.name for each in script_folder.list_sources(str(folder), **options).entries]


@pytest.fixture
def project(tmp_path, monkeypatch):
    write(tmp_path, "main.py")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__file__=f"{tmp_path}/main.py"))
    return tmp_path


def test_only_source_files_outside_environments_are_listed(tmp_path):
    write(tmp_path, "a.py", "pkg/b.py", "data.csv", "pkg/b.pyc", ".cache/c.py", "venv/d.py")
    write(tmp_path, "env/pyvenv.cfg", "env/e.py", "forge/conda-meta/history", "forge/f.py")
    write(tmp_path, "lib/site-packages/g.py")
    os.mkfifo(tmp_path / "pipe.py")
    (tmp_path / "broken.py").symlink_to("nowhere")
    (tmp_path / "pkg/loop").symlink_to(tmp_path)
    assert names(tmp_path) == ["a.py", "pkg/b.py"]


def test_the_ignore_rules_of_the_repository_and_the_working_dir_apply(tmp_path):
    write(tmp_path, ".git/HEAD", *(f"src/{name}.py" for name in "abcd"))
    write(tmp_path, ".gitignore", text="/src/a.py")
    write(tmp_path, "src/.rayignore", text="b.py")
    assert names(tmp_path / "src", excludes=["/c.py"]) == ["d.py"]
    assert names(tmp_path / "src", excludes=["src/d.py"], working_dir=str(tmp_path)) == ["c.py"]


@pytest.mark.reaches("SCRIPT_SEARCH_ENTRIES_MAX", 200)
def test_a_large_folder_is_not_searched_to_its_end(tmp_path, monkeypatch):
    write(tmp_path, *(f"{a}/{b}/other.py" for a in range(20) for b in range(5)))
    needed = ["z/y/x/imported.py", "zoo/__init__.py", "zoo/lazy.py"]
    write(tmp_path, *needed)
    monkeypatch.setitem(
        sys.modules, "imported", SimpleNamespace(__file__=f"{tmp_path}/{needed[0]}")
    )
    assert names(tmp_path) == needed


@pytest.mark.reaches("SCRIPT_MODULES_BYTES_MAX", 100)
def test_files_beyond_the_limit_are_left_out_with_a_warning(project, monkeypatch, caplog):
    write(project, "a.py", "used.py", text="#" * 60)
    monkeypatch.setitem(sys.modules, "used", SimpleNamespace(__file__=f"{project}/used.py"))
    assert b"used.py" in script_modules.pack({}).data
    assert "1 of them, such as a.py" in caplog.text


def test_nothing_is_packed_for_a_lone_script_or_beside_the_same_working_dir(project):
    assert script_modules.pack({}) is None
    write(project, "model.py")
    assert script_modules.pack({}).modules.folder == str(project)
    assert script_modules.pack({"working_dir": str(project)}) is None


@pytest.mark.parametrize(
    ("address", "role", "is_packed"),
    [(None, "node", False), ("tcp://a:1", "gateway", False), ("tcp://a:1", "client", True)],
)
def test_a_single_node_and_a_gateway_pack_nothing(project, address, role, is_packed):
    write(project, "model.py")
    write(project, "node.json", text=json.dumps({"node": "00", "address": address, "role": role}))
    options = _SessionOptions(SimpleNamespace(values={}), {}, {}, True)
    assert (options.pack_modules(str(project)) is not None) == is_packed


@pytest.mark.reaches("SCRIPT_MODULES_FILES_MAX", 2)
def test_files_beyond_the_number_of_files_are_named_in_a_warning(project, caplog):
    write(project, "a.py", "b.py")
    assert b"a.py" in script_modules.pack({}).data
    assert "1 of them, such as b.py" in caplog.text


@pytest.mark.reaches("host.script_folder._OTHER_ENTRIES_MAX", 1)
def test_an_imported_module_is_found_in_a_directory_that_is_read_in_part(project, monkeypatch):
    write(project, *(f"data/{number}.csv" for number in range(20)), "data/used.py")
    write(project, *(f"other/{number}.csv" for number in range(20)))
    monkeypatch.setitem(sys.modules, "used", SimpleNamespace(__file__=f"{project}/data/used.py"))
    assert names(project) == ["data/used.py", "main.py"]


@pytest.mark.xfail(reason="modules that the search does not reach are left out without a warning")
@pytest.mark.reaches("host.script_folder._OTHER_ENTRIES_MAX", 1)
def test_a_module_beyond_the_search_is_sent_or_named(project, caplog):
    write(project, "plugins/a.py", "plugins/b.py")
    data = script_modules.pack({}).data
    assert (b"a.py" in data and b"b.py" in data) or "plugins" in caplog.text
