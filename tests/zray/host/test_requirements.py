"""Tests that local paths in requirements are rewritten by pip's rules, for other nodes."""

import pytest

from zray.host.requirements import ROOT_URL, Requirements


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The current directory, with a requirements directory below it."""
    monkeypatch.chdir(tmp_path)
    for name in ("numpy", "my project", "wheels", "both", "reqs/wheels", "reqs/both", "reqs/own"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "mine.whl").touch()
    return tmp_path


@pytest.mark.parametrize(
    ("line", "rewritten", "path"),
    [
        ("numpy", "numpy", None),
        ("other.whl", "other.whl", None),
        ("-e git+https://me@host/x#egg=x", "-e git+https://me@host/x#egg=x", None),
        ("-r https://host/more.txt", "-r https://host/more.txt", None),
        ("-c /on/the/nodes.txt", "-c /on/the/nodes.txt", None),
        ("--index-url https://${TOKEN}@host", "--index-url https://${TOKEN}@host", None),
        ("mine.whl \\\n --hash=sha256:1", "./local/0/mine.whl  --hash=sha256:1", "mine.whl"),
        ("./numpy[a,b] ; os_name!=''", "./local/0/numpy[a,b] ; os_name!=''", "numpy"),
        ("./both", "./local/0/both", "both"),
        ("./own", "./local/0/own", "reqs/own"),
        ("--editable='my project'", "-e ./local/0/my_project", "my project"),
        ("--no-index -f wheels --pre", "--no-index -f ./local/0/wheels --pre", "reqs/wheels"),
        ("--find-links ${HERE}/wheels", "-f ./local/0/wheels", "wheels"),
        ("x @ file://${HERE}/my%20project#a", f"x @ {ROOT_URL}/local/0/my_project#a", "my project"),
    ],
)
def test_a_local_path_is_found_where_pip_finds_it(folder, monkeypatch, line, rewritten, path):
    monkeypatch.setenv("HERE", str(folder))
    (folder / "reqs" / "all.txt").write_text(f"# A comment does not continue \\\n{line}")
    requirements = Requirements()
    assert requirements.rewrite_file("reqs/all.txt") == [rewritten]
    found = [each.path for each in requirements.local.values()]
    assert found == ([str(folder / path)] if path else [])


def test_constraints_stay_constraints(folder):
    (folder / "reqs" / "all.txt").write_text("one\n-cown/pins.txt")
    (folder / "reqs" / "own" / "pins.txt").write_text("one==1\n-r more.txt")
    (folder / "reqs" / "own" / "more.txt").write_text("two")
    requirements = Requirements()
    assert requirements.rewrite_lines(["-r reqs/all.txt"]) == ["one", "-c included-1.txt"]
    assert requirements.included == {
        "included-0.txt": ["two"],
        "included-1.txt": ["one==1", "-r included-0.txt"],
    }


def test_arguments_of_the_installer_are_rewritten_too(folder):
    given = ["--find-links=my project", "-C", "a=b c", "-f", "wheels", ""]
    expected = ["-f", "./local/0/my_project", "-C", "a=b c", "-f", "./local/1/wheels", ""]
    assert Requirements().rewrite_arguments(given) == expected


def test_a_find_links_directory_sends_only_its_archives_even_if_git_ignores_them(folder):
    (folder / ".gitignore").write_text("*.whl")
    requirements = Requirements(["*.whl"])
    requirements.rewrite_lines(["-f ."])
    (links,) = requirements.local.values()
    assert [each.name for each in links.contents()] == ["mine.whl"]
