"""Runs the mutants, and reports those that survive or whose test cannot run."""

import os
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.mutants.fault import Fault
from tests.mutants.faults import FAULTS

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("zray", "brokers", "actors", "tests", "docs")
TEST_S = 120
COPIES = 2
ATTEMPTS = 3
"""Some bugs are races, which a test on a busy machine can miss."""


class InvalidMutantError(Exception):
    """The mutant does not match the code, or its test cannot run."""


def is_killed(fault: Fault, tree: Path) -> bool:
    """Inject one bug into the copy, run its test, and restore the file."""
    file = tree / fault.file
    whole = file.read_text() if file.is_file() else ""
    if whole.count(fault.before) != 1:
        raise InvalidMutantError(f"{fault.file} does not contain the snippet exactly once")
    file.write_text(whole.replace(fault.before, fault.after))
    command = [sys.executable, "-m", "pytest", "-q", "-x", "--long", *fault.test.split()]
    environment = {**os.environ, "PYTHONPATH": str(tree)}
    try:
        done = subprocess.run(
            command, cwd=tree, env=environment, capture_output=True, timeout=TEST_S, check=False
        )
    except subprocess.TimeoutExpired:
        return True  # A hang counts as detection.
    finally:
        file.write_text(whole)
    if done.returncode not in (0, 1):
        output = (done.stdout + done.stderr).decode(errors="replace")
        raise InvalidMutantError(f"{fault.test} cannot run:\n{output}")
    return done.returncode == 1


def failures(faults: list[Fault]) -> list[str]:
    """Run these mutants in one copy of the project, and describe those that were not killed."""
    found = []
    with tempfile.TemporaryDirectory(prefix="zray-mutants-") as directory:
        tree = Path(directory)
        for name in FOLDERS:
            shutil.copytree(ROOT / name, tree / name, symlinks=True)
        shutil.copy(ROOT / "pyproject.toml", tree)
        (tree / ".git").symlink_to(ROOT / ".git")  # Some tests install the last release from it.
        for fault in faults:
            try:
                if any(is_killed(fault, tree) for _ in range(ATTEMPTS)):
                    print(f"killed    {fault.name}", flush=True)
                else:
                    found.append(f"SURVIVED  {fault.name}")
            except InvalidMutantError as error:
                found.append(f"INVALID   {fault.name}: {error}")
    return found


def main() -> int:
    """Run the mutants whose names contain the arguments; fail unless all are killed."""
    wanted = [fault for fault in FAULTS if all(word in fault.name for word in sys.argv[1:])]
    shards = [wanted[first::COPIES] for first in range(COPIES)]
    with ThreadPoolExecutor(COPIES) as pool:
        missed = [line for lines in pool.map(failures, shards) for line in lines]
    print(*missed, f"{len(wanted) - len(missed)} of {len(wanted)} mutants killed", sep="\n")
    return 1 if missed else 0


if __name__ == "__main__":
    sys.exit(main())
