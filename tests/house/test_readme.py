"""Checks the links of the README and the docs, and runs their examples.

The python blocks of a page run in order as one program. A text block after one of them is its
expected output, in which "..." matches anything. The README's shell commands run too, except those
that other tests cover.
"""

import doctest
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import zmq

from tests.house.sources import ROOT, report, walk
from tests.leaks import Snapshot

README = ROOT / "README.md"
README_LINES_MAX = 150
RUN_TIMEOUT_S = 200
pytestmark = pytest.mark.timeout(RUN_TIMEOUT_S + 10)
BLOCK = re.compile(r"^```(\w*)[^\n]*\n(.*?)^```$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\[[^\]]*\]\(([^)#\s]+)[^)]*\)")
SEPARATOR = "\x1e"
# Commands that are too slow or invasive to run here, and the tests that cover them.
TESTED_SEPARATELY = {
    "scripts/demo": "tests/demo/test_cartpole.py",
    "scripts/test": "scripts/test",
    "pip install .": "tests/house/test_packaging.py",
}
HEAD = "10.0.0.7"
"""tests/netns/test_first_cluster.py runs the blocks that name this address."""
MATCHES = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE


def pages() -> list[Path]:
    """Return all documentation pages, with the README first."""
    return [README, *(path for path in walk(ROOT / "docs") if path.suffix == ".md")]


def programs(page: Path) -> list[tuple[str, str | None]]:
    """Return (code, expected output or None) of each python block of a page."""
    blocks = [(match[1], match[2]) for match in BLOCK.finditer(page.read_text(encoding="utf-8"))]
    result: list[tuple[str, str | None]] = []
    for at, (language, code) in enumerate(blocks):
        if language == "python":
            after = blocks[at + 1] if at + 1 < len(blocks) else ("", "")
            result.append((code, after[1] if after[0] == "text" else None))
    return result


def pages_with_programs() -> list[str]:
    """Return the names of pages that have a program to run."""
    return [str(page.relative_to(ROOT)) for page in pages() if programs(page)]


def test_the_readme_can_be_read_in_five_minutes():
    lines = README.read_text(encoding="utf-8").splitlines()
    assert len(lines) < README_LINES_MAX


def test_every_link_to_a_section_finds_its_heading():
    def anchors(page: Path) -> set[str]:
        headings = re.findall(r"^#+ (.*)", BLOCK.sub("", page.read_text("utf-8")), re.MULTILINE)
        return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}

    problems = [
        f"{page.relative_to(ROOT)}: {target}#{anchor}"
        for page in (*pages(), ROOT / "CHANGELOG.md", ROOT / "CONTRIBUTING.md")
        for target, anchor in re.findall(r"\]\(([^):#\s]*)#([^)]+)\)", page.read_text("utf-8"))
        if anchor not in anchors(page.parent / target if target else page)
    ]
    assert not problems, report(problems)


def test_every_link_leads_to_a_file():
    problems = [
        f"{page.relative_to(ROOT)}: {target}"
        for page in pages()
        for target in LINK.findall(BLOCK.sub("", page.read_text(encoding="utf-8")))
        if "://" not in target and not (page.parent / target).exists()
    ]
    assert not problems, report(problems)


@pytest.mark.cluster
@pytest.mark.parametrize("name", pages_with_programs())
@pytest.mark.slow
def test_the_programs_of_a_page_run_and_print_the_documented_output(name: str, tmp_path: Path):
    blocks = programs(ROOT / name)
    if any("from torch " in code for code, _output in blocks):
        pytest.importorskip("torch")
    script = tmp_path / "page.py"
    separator = f"print({SEPARATOR!r}, end='', flush=True)\n"
    script.write_text("".join(code + separator for code, _ in blocks), encoding="utf-8")
    done = subprocess.run(
        [sys.executable, str(script)],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), "XDG_CACHE_HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=RUN_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    printed = done.stdout.split(SEPARATOR)
    for (code, expected), got in zip(blocks, printed, strict=False):
        if expected is not None:
            right = doctest.OutputChecker().check_output(expected, got, MATCHES)
            assert right, f"{code}\nshould print\n{expected}\nbut prints\n{got}"


def commands(page: Path) -> list[list[str]]:
    """Return the commands of each shell block of a page, without their comments."""
    return [
        [line.partition("  #")[0].strip() for line in code.splitlines() if line.strip()]
        for language, code in BLOCK.findall(page.read_text(encoding="utf-8"))
        if language == "sh"
    ]


def cluster_commands() -> list[list[str]]:
    """Return the README's blocks that need several hosts."""
    return [block for block in commands(README) if any(HEAD in each for each in block)]


def local_commands() -> list[list[str]]:
    """Return the README's blocks that this file runs."""
    blocks = [block for block in commands(README) if block not in cluster_commands()]
    return [block for block in blocks if set(block) - set(TESTED_SEPARATELY)]


def test_every_readme_command_is_covered_here_or_by_another_test():
    there = {command: test for command, test in TESTED_SEPARATELY.items() if (ROOT / test).exists()}
    assert there == TESTED_SEPARATELY
    assert not any(set(block) & set(TESTED_SEPARATELY) for block in local_commands())
    assert local_commands(), "the README shows no command to run"
    assert cluster_commands(), "the README starts no cluster"


def test_a_page_that_connects_to_its_head_gives_the_head_that_port():
    problems = [
        f"{page.relative_to(ROOT)}: {start}"
        for page in pages()
        for port in set(re.findall(rf"{HEAD}:(\d+)", page.read_text("utf-8")))
        for start in re.findall(rf"zray-node start --head.* {HEAD}.*", page.read_text("utf-8"))
        if f"--port {port}" not in start
    ]
    assert not problems, report(problems)


@pytest.mark.cluster
@pytest.mark.slow
def test_the_durable_actor_and_the_service_of_the_readme_work(tmp_path: Path):
    (tasks, _), (durable, _) = programs(README)
    (service,) = (code for kind, code in BLOCK.findall(README.read_text()) if kind == "py")
    env, endpoint = {**os.environ, "ZRAY_ADDRESS": "local"}, f"ipc://{tmp_path}/service"
    for balance in "30", "60":
        command = [sys.executable, "-c", tasks + durable]
        output = subprocess.check_output(command, cwd=tmp_path, env=env, text=True)
        assert output.split()[-1] == balance
    code = f"import zmq\n{tasks.partition('print(')[0]}{service}"
    command = [sys.executable, "-c", code.replace("tcp://127.0.0.1:7071", endpoint)]
    with (
        subprocess.Popen(command, cwd=tmp_path, env=env, stderr=subprocess.DEVNULL) as server,
        zmq.Context() as context,
        context.socket(zmq.DEALER) as client,
    ):
        try:
            client.linger, client.rcvtimeo = 0, 60_000
            client.connect(endpoint)
            client.send(b"12")
            assert client.recv() == b"144"
        finally:
            server.send_signal(signal.SIGINT)


@pytest.mark.quick
@pytest.mark.cluster
def test_the_commands_of_the_readme_run_its_program(run_folder: Path, no_leaks: Snapshot):
    from tests.cluster.nodes import Place

    place = Place(Path(tempfile.mkdtemp(prefix="r", dir=run_folder)))
    (code, expected), *_ = programs(README)
    place.program(code, "program.py")
    place.env["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{place.env['PATH']}"
    place.env["PYTHONPATH"] = str(ROOT)
    try:
        for block in local_commands():
            done = subprocess.run(
                ["bash", "-e", "-c", "\n".join(block)],
                cwd=place.folder,
                env=place.env,
                capture_output=True,
                text=True,
                timeout=RUN_TIMEOUT_S,
                check=False,
            )
            assert done.returncode == 0, done.stdout + done.stderr
            assert expected is not None
            assert expected in done.stdout
            place.await_no_process()
    finally:
        place.close()
        shutil.rmtree(place.folder)
