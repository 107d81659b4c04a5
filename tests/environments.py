"""Makes a virtual environment with another zray, and with the libraries of this one."""

import compileall
import shutil
import sys
import sysconfig
import venv
from pathlib import Path


def create(folder: Path, source: Path) -> Path:
    """Copy the package `source` into a new environment, and return the copy."""
    venv.create(folder, symlinks=True)
    (site,) = folder.glob("lib/*/site-packages")
    (site / "libraries.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return shutil.copytree(source, site / "zray", ignore=shutil.ignore_patterns("*pytest*.pyc"))


def finish(folder: Path, package: Path) -> Path:
    """Compile the package, add `zray-node`, and return the directory of programs."""
    assert compileall.compile_dir(package, quiet=1)
    command = folder / "bin" / "zray-node"
    python = folder / "bin" / Path(sys.executable).name
    command.write_text(f"#!{python}\nfrom zray.cli import main\nmain()\n")
    command.chmod(0o700)
    return folder / "bin"
