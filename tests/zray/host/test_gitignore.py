"""Tests that .gitignore patterns match as they do in git."""

import os
import shutil
import subprocess

import pytest

from zray.host.archives import list_entries
from zray.host.gitignore import IgnorePatterns


@pytest.mark.parametrize(
    ("pattern", "path", "is_folder", "verdict"),
    [
        ("*.log", "a.log", False, True),
        ("*.log", "inside/a.log", False, True),
        ("*.log", "a.logs", False, None),
        ("/a.txt", "a.txt", False, True),
        ("/a.txt", "inside/a.txt", False, None),
        ("data/", "data", True, True),
        ("data/", "inside/data", True, True),
        ("data/", "data", False, None),
        ("inside/data", "inside/data", True, True),
        ("inside/data", "more/inside/data", True, None),
        ("**/data", "more/inside/data", True, True),
        ("a/**/b", "a/b", False, True),
        ("a/**/b", "a/x/y/b", False, True),
        ("a/**", "a/x/y", False, True),
        ("a/**", "a", True, None),
        ("a?c", "abc", False, True),
        ("a?c", "a/c", False, None),
        ("[a-c].txt", "b.txt", False, True),
        ("[!a-c].txt", "b.txt", False, None),
        ("[!a-c].txt", "d.txt", False, True),
        (r"\#a", "#a", False, True),
        ("# a", "# a", False, None),
        ("!a.txt", "a.txt", False, False),
        ("a.txt  \r\n", "a.txt", False, True),
        ("[", "[", False, None),
        ("", "a", False, None),
    ],
)
def test_patterns_match_as_in_git(pattern, path, is_folder, verdict):
    assert IgnorePatterns([pattern]).match(path, is_directory=is_folder) is verdict


def test_the_last_matching_pattern_wins():
    ignored = IgnorePatterns(["*.txt", "!kept.txt"])
    assert ignored.match("a.txt", is_directory=False) is True
    assert ignored.match("kept.txt", is_directory=False) is False


FILES = [
    *(b"a.log", b"b1.txt", b"keep.py", b"A", b"-", b"]", b"[", b"!x", b"#x", b"x ", b"x\t", b" x"),
    *(b"^", b"a\\b", "é.txt".encode(), b"caf\xe9.txt", b"new\nline/a.log", b"data/keep.py"),
    *(b"data/a.log", b"data/deep/a.log", b"data/deep/keep.py", b"src/data", b"src/a/b/c.py"),
]
GITIGNORES = [
    *(b"\xef\xbb\xbf*.log\r\n*.py\r\n", b"*.log\r*.py", b"*\n!*/\n!*.py", b"*\n!data\n!keep.py"),
    *(b"data/\n!data/keep.py", b"data/*\n!data/keep.py", b"data/**\n!data/deep/", b"*.log\n!data"),
    *(b"data/**/", b"**/", b"**", b"/**", b"*/", b"/*\n!/src", b"src/**/c.py", b"**/deep/**"),
    *(b"*[[:digit:]].txt", b"[[:upper:][:punct:]]", b"[![:alpha:]]", b"[[:nope:]]", b"[a-Z]*"),
    *(b"[]]", b"[!]]", b"[a-]", b"[\\]]", b"[[]", b"[\\^]", b"[", b"[]", b"x\\", b"a\\\\b", b"!"),
    *(b"\\!x", b"\\#x", b"#x", b"x\\ ", b"x ", b"x\t", b" x", b"./keep.py", b"/", b"data//"),
    *(b"caf\xe9.txt", "é*".encode(), b"?.txt", b"??.txt", b"src[!x]data", b"*.log\0x"),
    *(b"***/deep", b"data\\/a.log"),
]


def kept_by_git(folder):
    command = ["git", "ls-files", "-z", "--others", "--exclude-per-directory=.gitignore"]
    listed = subprocess.run(command, cwd=folder, check=True, capture_output=True).stdout
    return sorted(listed.split(b"\0")[:-1])


def kept_by_zray(folder):
    names = (os.fsencode(each.name) for each in list_entries(str(folder)))
    return sorted(name for name in names if not name.endswith(b"/"))


@pytest.mark.skipif(shutil.which("git") is None, reason="the test compares with git")
@pytest.mark.parametrize("inner", [b"", b"!a.log\n/keep.py\n"])
def test_a_directory_keeps_the_same_files_as_git(tmp_path, monkeypatch, inner):
    for name in [name for name in os.environ if name.startswith("GIT_")]:
        monkeypatch.delenv(name)  # A hook's GIT_DIR would select another repository.
    subprocess.run(["git", "init", "-q", str(tmp_path)], check=True)
    for name in FILES:
        path = tmp_path / os.fsdecode(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
    (tmp_path / "data" / ".gitignore").write_bytes(inner)
    for text in GITIGNORES:
        (tmp_path / ".gitignore").write_bytes(text)
        assert kept_by_zray(tmp_path) == kept_by_git(tmp_path), text
