"""Follows the service tutorials as a reader does: saves their files and types their commands."""

import doctest
import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.clients.programs import lacking
from tests.house.sources import ROOT
from tests.house.test_readme import MATCHES, SEPARATOR

BLOCK = re.compile(r'^```(\w+)(?: title="(.*?)")?\n(.*?)^```$', re.MULTILINE | re.DOTALL)


@pytest.mark.slow
@pytest.mark.mandatory
@pytest.mark.parametrize("name", ["durable-service", "zeromq-service"])
def test_the_commands_of_a_tutorial_print_what_it_shows(place, name):
    if shutil.which("curl") is None:
        lacking("apt-get install curl")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    page = re.sub("8000|7071", port, (ROOT / f"docs/start/{name}.md").read_text("utf-8"))
    script, expected = "trap 'kill $(jobs -p) 2>/dev/null || true; wait' EXIT\n", []
    for language, file, text in BLOCK.findall(page):
        if file:
            script += f"cat >{file} <<'END'\n{text}END\n"
        elif language == "sh":
            script += f"{text}printf {SEPARATOR}\n"
            expected.append("...")
        else:
            expected[-1] = text
    path = f"{Path(sys.executable).parent}{os.pathsep}{place.env['PATH']}"
    done = subprocess.run(
        ["timeout", "100", "bash", "-e", "-c", script],
        cwd=place.folder,
        env=place.env | {"PATH": path, "no_proxy": "*"},
        capture_output=True,
        text=True,
    )
    logs = "".join(log.read_text() for log in place.folder.glob("*.log"))
    assert done.returncode == 0, done.stdout + done.stderr + logs
    for wanted, got in zip(expected, done.stdout.split(SEPARATOR)[:-1], strict=True):
        assert doctest.OutputChecker().check_output(wanted, got, MATCHES), done.stdout + logs
        assert wanted == "..." or got.count("\n") == wanted.count("\n")
    place.await_no_process()
