"""Wrote stored_code_0_6.tar.xz and stored_code_0_7.tar.xz, with those releases on Python 3.11.

The program runs twice and is killed each time. An edit in between moves all its lines. Release 0.7
keeps the text of each lambda, so its second run also gets a module with another operator.
"""

import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import zray

PROGRAM = Path(__file__).with_name("other_python_program.py").read_text()
RULES = "def discount(percent):\n    return lambda cents: cents * (100 - percent) // 100\n"
OTHER_RULES = RULES.replace("100 - ", "100 + ")


def write(folder, release):
    edited = "# An edit.\n" + PROGRAM, "\n" + (RULES if release == "0_6" else OTHER_RULES)
    for program, rules in ((PROGRAM, RULES), edited):
        (folder / "shop.py").write_text(program)
        (folder / "rules.py").write_text(rules)
        subprocess.run([sys.executable, "shop.py", "write"], cwd=folder, check=True)


def without_owner(entry):
    return entry.replace(uid=0, gid=0, uname="", gname="", deep=False)


if __name__ == "__main__":
    release = "_".join(zray.__version__.split(".")[:2])
    with tempfile.TemporaryDirectory(prefix="zray-") as name:
        write(Path(name), release)
        with tarfile.open(f"stored_code_{release}.tar.xz", "w:xz") as archive:
            archive.add(Path(name, "data"), "data", filter=without_owner)
