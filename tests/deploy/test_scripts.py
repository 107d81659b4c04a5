"""Checks the deployment scripts for syntax errors, unsafe constructs and links to their docs."""

import os
import re
from pathlib import Path

import pytest

from tests.deploy.fakes import DEPLOY, check_shell
from tests.house.sources import ROOT, walk

SCRIPTS = ("slurm.sh", "ssh-launch")
PAGE = "docs/operate/deploy.md"
HARMFUL = {
    r"\beval\b": "runs words that came from elsewhere",
    r"`": "is $(...) that cannot be nested",
    r"StrictHostKeyChecking|UserKnownHostsFile": "lets anybody play a host that is to get keys",
    r"rm -rf (?!-- )": "a name that begins with a dash is an option",
    r"\bchmod (?:777|666|a\+)": "opens a file to everybody",
    r"\$[@*](?=\s|$)": "splits words at blanks: quote it",
    r"\t": "a tab",
}


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_passes_bash_and_shellcheck(name):
    check_shell(DEPLOY / name)
    assert os.access(DEPLOY / name, os.X_OK)


@pytest.mark.parametrize("name", SCRIPTS)
def test_a_script_stops_at_its_first_error_and_has_no_unsafe_constructs(name):
    text = (DEPLOY / name).read_text(encoding="utf-8")
    lines = text.splitlines()
    assert lines[0] == "#!/usr/bin/env bash"
    assert "set -euo pipefail" in lines
    code = [line for line in lines if not line.lstrip().startswith("#")]
    found = [
        f"{line.strip()}: {why}"
        for line in code
        for pattern, why in HARMFUL.items()
        if re.search(pattern, line)
    ]
    assert not found, found
    assert max(map(len, lines)) <= 100


def test_every_deployment_file_and_its_page_link_to_each_other():
    there = {path.relative_to(DEPLOY).parts[0] for path in walk(DEPLOY)}
    assert there
    text = (ROOT / PAGE).read_text(encoding="utf-8")
    for name in there:
        assert f"scripts/deploy/{name}" in text
        files = [DEPLOY / name] if (DEPLOY / name).is_file() else list(_units(DEPLOY / name))
        for file in files:
            assert PAGE in file.read_text(encoding="utf-8"), file


def test_no_deployment_file_sets_what_a_rollback_to_release_0_5_would_refuse():
    """That release refuses unknown variables as well as unknown flags."""
    files = [path for path in walk(DEPLOY) if path.is_file()]
    lines = [line for path in files for line in path.read_text(encoding="utf-8").splitlines()]
    found = [line.strip() for line in lines if re.search("direct.(port|links)", line, re.I)]
    assert "#ZRAY_DIRECT_PORT=6383" in found
    assert [line for line in found if not line.startswith("#")] == []


def _units(folder: Path) -> list[Path]:
    return [path for path in walk(folder) if path.suffix == ".service"]
