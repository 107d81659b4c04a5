"""Tests which files are in the snapshot of a job's modules."""

import importlib
import io
import json
import os
import sys
import zipfile
from types import ModuleType, SimpleNamespace

import pytest

from zray.client.global_state import _SessionOptions
from zray.client.module_snapshot import Snapshot
from zray.client.own_modules import own_modules
from zray.client.script_modules import JobModules
from zray.host import script_folder


def write(folder, *names, text=""):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def names(folder, *imported, **options):
    modules = {name.removesuffix(".py").replace("/", "."): f"{folder}/{name}" for name in imported}
    files = script_folder.list_sources(str(folder), modules, **options).files
    return sorted(os.path.relpath(each, folder) for each in files)


def sent(runtime_env=None):
    """Return the names of the files in a snapshot's archive, and its warnings."""
    warnings = []
    data = Snapshot(runtime_env or {}, {}, warnings.append).data
    files = zipfile.ZipFile(io.BytesIO(data)).namelist() if data else []
    return {os.path.basename(each) for each in files if each.endswith(".py")}, "\n".join(warnings)


def pretend_import(monkeypatch, name, path):
    module = ModuleType(name)
    module.__file__ = str(path)
    monkeypatch.setitem(sys.modules, name, module)


@pytest.fixture
def project(tmp_path, monkeypatch):
    write(tmp_path, "main.py")
    for name in own_modules(""):  # Earlier tests have imported them.
        monkeypatch.delitem(sys.modules, name)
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
def test_a_large_folder_is_not_searched_to_its_end(tmp_path):
    write(tmp_path, *(f"{a}/{b}/other.py" for a in range(20) for b in range(5)))
    needed = ["z/y/x/imported.py", "zoo/__init__.py", "zoo/lazy.py"]
    write(tmp_path, *needed)
    assert names(tmp_path, needed[0]) == needed


def test_an_ignored_or_private_file_is_sent_only_if_it_is_imported(tmp_path):
    write(tmp_path, "ignored.py", "private.py", "made/code.py", ".hidden/tool.py")
    write(tmp_path, ".gitignore", text="ignored.py\nmade/")
    (tmp_path / "private.py").chmod(0o600)
    write(tmp_path, "locked/inner/code.py")
    (tmp_path / "locked").chmod(0o700)
    assert names(tmp_path) == []
    write(tmp_path, "locked/inner/other.py")
    imported = [
        ".hidden/tool.py",
        "ignored.py",
        "locked/inner/code.py",
        "made/code.py",
        "private.py",
    ]
    assert names(tmp_path, *imported) == imported


@pytest.mark.parametrize("rule", ["own.py", "site/"])
def test_an_imported_module_that_the_user_excludes_is_named(project, monkeypatch, rule):
    write(project, "site/own.py", "model.py")
    pretend_import(monkeypatch, "own", project / "site/own.py")
    for runtime_env in ({"excludes": [rule]}, {}):
        files, warnings = sent(runtime_env)
        assert files == {"main.py", "model.py"}
        assert "do not get the module own" in warnings
        write(project, ".rayignore", text=rule)


def test_a_package_elsewhere_is_sent_whole_unless_pip_has_installed_it(
    project, tmp_path_factory, monkeypatch
):
    other = tmp_path_factory.mktemp("src")
    write(other, "shop/__init__.py", "shop/lazy/deep.py", "unrelated.py")
    pretend_import(monkeypatch, "shop", other / "shop/__init__.py")
    sys.modules["shop"].__path__ = []
    assert sent() == ({"main.py", "__init__.py", "deep.py"}, "")
    write(other, "shop-1.dist-info/METADATA")
    assert sent() == (set(), "")


@pytest.mark.reaches("SCRIPT_MODULES_BYTES_MAX", 100)
def test_files_beyond_the_limit_are_left_out_with_a_warning(project, monkeypatch):
    write(project, "a.py", "used.py", text="#" * 60)
    pretend_import(monkeypatch, "used", project / "used.py")
    files, warnings = sent()
    assert "used.py" in files
    assert f"1 of them, such as {project}/a.py" in warnings


def test_nothing_is_packed_for_a_lone_script_or_beside_the_same_working_dir(project):
    assert sent() == (set(), "")
    write(project, "model.py")
    assert sent() == ({"main.py", "model.py"}, "")
    assert sent({"working_dir": str(project)}) == (set(), "")


@pytest.mark.parametrize(
    ("address", "role", "is_packed"),
    [(None, "node", False), ("tcp://a:1", "gateway", False), ("tcp://a:1", "client", True)],
)
def test_a_single_node_and_a_gateway_pack_nothing(project, address, role, is_packed):
    write(project, "model.py")
    write(project, "node.json", text=json.dumps({"node": "00", "address": address, "role": role}))
    modules = _SessionOptions(SimpleNamespace(values={}), {}, {}, True).modules_for(str(project))
    assert bool(modules and modules.record.digest) == is_packed


@pytest.mark.reaches("SCRIPT_MODULES_FILES_MAX", 2)
def test_files_beyond_the_number_of_files_are_named_in_a_warning(project):
    write(project, "a.py", "b.py")
    files, warnings = sent()
    assert files == {"a.py", "b.py"}
    assert f"1 of them, such as {project}/main.py" in warnings


@pytest.mark.reaches("host.script_folder._OTHER_ENTRIES_MAX", 1)
def test_an_imported_module_is_found_in_a_directory_that_is_read_in_part(project):
    write(project, *(f"data/{number}.csv" for number in range(20)), "data/used.py")
    write(project, *(f"other/{number}.csv" for number in range(20)))
    assert names(project, "data/used.py") == ["data/used.py", "main.py"]


@pytest.mark.reaches("host.script_folder._OTHER_ENTRIES_MAX", 1)
def test_a_module_beyond_the_search_is_named(project):
    write(project, "plugins/a.py", "plugins/b.py")
    assert f"{project}/plugins has too many entries" in sent()[1]


EARLY = """
import functools
RATE, CACHE = 1, {}
LIMIT: int = 2
CONFIG = {"lr": 3}
class Shop:
    size = 4
    @staticmethod
    def fee():
        return RATE + 5
@functools.cache
def table(size=7):
    return 6
SCALE = RATE * 8
"""


@pytest.mark.parametrize("old", ["", *"2345678"])
def test_an_edit_between_the_import_and_the_snapshot_is_named(project, caplog, old):
    text, new, is_named = EARLY, old and "9", bool(old)
    write(project, "early.py", text=text)
    importlib.import_module("early").LIMIT = 0  # An assignment is no edit.
    write(project, "early.py", text=text.replace(old, new, 1))
    try:
        JobModules({}, takes_snapshots=True)
    finally:
        del sys.modules["early"]
    assert ("the module early was edited" in caplog.text) == is_named
