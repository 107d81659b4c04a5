"""Tests packing directories into zip files and unpacking them."""

import io
import os
import zipfile

import pytest

from zray.errors import RuntimeEnvSetupError
from zray.host import archives


@pytest.fixture
def project(tmp_path):
    """Return a directory with files to send and files to exclude."""
    folder = tmp_path / "project"
    for name in ("a.py", "inside/b.txt", "inside/c.log", "__pycache__/a.pyc", ".git/config"):
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(name)
    (folder / "run.sh").write_text("#!/bin/sh")
    (folder / "run.sh").chmod(0o755)
    (folder / "empty").mkdir()
    return folder


def _names(contents):
    return [content.name for content in contents]


def _packed(contents):
    file = io.BytesIO()
    archives.pack(contents, file)
    return file.getvalue()


def test_ignored_and_excluded_files_are_left_out(project):
    found = archives.list_entries(str(project), excludes=["/a.py"])
    assert _names(found) == ["empty/", "inside/b.txt", "inside/c.log", "run.sh"]
    (project / ".gitignore").write_text("empty\n")
    (project / "inside" / ".gitignore").write_text("*\n!b.txt\n")
    found = archives.list_entries(str(project))
    assert _names(found) == [".gitignore", "a.py", "inside/b.txt", "run.sh"]


def test_no_pattern_source_can_reinclude_what_another_excludes(project):
    (project / ".gitignore").write_text("!*\nrun.sh\n")
    (project / ".rayignore").write_text("!*\n*.log\n")
    (project / "inside" / ".gitignore").write_text("!*\n")
    found = archives.list_entries(str(project), excludes=["*.txt", "./a.py", ".*ignore", "!run.sh"])
    assert _names(found) == ["empty/", "inside/"]


def test_a_rayignore_counts_when_gitignore_is_switched_off(project, monkeypatch):
    monkeypatch.setenv("RAY_RUNTIME_ENV_IGNORE_GITIGNORE", "1")
    (project / ".rayignore").write_text("*\n!a.py\n")
    assert _names(archives.list_entries(str(project))) == ["a.py"]


def test_file_names_arrive_byte_for_byte(tmp_path):
    names = [b"100%41", b"caf\xe9%41.txt", "é".encode()]
    (tmp_path / "sent").mkdir()
    for name in names:
        (tmp_path / "sent" / os.fsdecode(name)).touch()
    data = _packed(archives.list_entries(str(tmp_path / "sent")))
    archives.unpack(io.BytesIO(data), str(tmp_path / "made"))
    assert sorted(os.listdir(bytes(tmp_path / "made"))) == names


def test_a_gitignore_can_be_ignored(project, monkeypatch):
    (project / ".gitignore").write_text("*\n")
    assert archives.list_entries(str(project)) == []
    monkeypatch.setenv("RAY_RUNTIME_ENV_IGNORE_GITIGNORE", "1")
    assert "a.py" in _names(archives.list_entries(str(project)))


def test_symlinks_are_followed_but_cycles_are_not(project, tmp_path):
    (tmp_path / "elsewhere.txt").write_text("there")
    (project / "linked.txt").symlink_to(tmp_path / "elsewhere.txt")
    (project / "inside" / "back").symlink_to(project)
    found = {content.name: content for content in archives.list_entries(str(project))}
    assert found["linked.txt"].nbytes == 5
    assert not any("back" in name for name in found)


def test_equal_directories_give_equal_bytes_regardless_of_mtime(project):
    before = _packed(archives.list_entries(str(project)))
    os.utime(project / "a.py", (0, 0))
    assert _packed(archives.list_entries(str(project))) == before
    (project / "a.py").write_text("else")
    assert _packed(archives.list_entries(str(project))) != before


def test_a_directory_round_trips(project, tmp_path):
    data = _packed(archives.list_entries(str(project), inside="module"))
    archives.unpack(io.BytesIO(data), str(tmp_path / "made"))
    made = tmp_path / "made" / "module"
    assert (made / "inside" / "b.txt").read_text() == "inside/b.txt"
    assert os.access(made / "run.sh", os.X_OK)
    assert not os.access(made / "a.py", os.X_OK)
    assert list((made / "empty").iterdir()) == []


@pytest.mark.parametrize("name", ["../a.txt", "inside/../../a.txt", "/a.txt"])
def test_an_archive_cannot_write_outside_its_directory(name, tmp_path):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        archive.writestr(name, "text")
    with pytest.raises(RuntimeEnvSetupError, match="outside its directory"):
        archives.unpack(file, str(tmp_path / "made"))
    assert list(tmp_path.iterdir()) == []


def test_a_symlink_in_an_archive_is_unpacked_as_a_file(tmp_path):
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w") as archive:
        link = zipfile.ZipInfo("link")
        link.external_attr = 0o120777 << 16
        archive.writestr(link, str(tmp_path))
        archive.writestr("link2/a.txt", "text")
    archives.unpack(file, str(tmp_path / "made"))
    assert not (tmp_path / "made" / "link").is_symlink()


@pytest.mark.reaches("ENVIRONMENT_FILES_BYTES_MAX", 30)
def test_the_error_for_an_oversized_package_names_the_largest_file(project):
    with pytest.raises(RuntimeEnvSetupError, match=r"Package size .*inside/b\.txt"):
        archives.list_entries(str(project))
    data = io.BytesIO()
    with zipfile.ZipFile(data, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("zeros", bytes(1000))
    with pytest.raises(RuntimeEnvSetupError, match="Package size"):
        archives.validate(data, "small.zip")


def test_a_file_that_is_not_a_zip_is_rejected():
    with pytest.raises(RuntimeEnvSetupError, match=r"mine\.zip can't be read as a zip file"):
        archives.validate(io.BytesIO(b"no zip file"), "mine.zip")
