"""Writes release_0_3.tar.xz: python -m tests.multinode.release_0_3_writer.

The archive has the folder "killed" of release_0_2_writer.py, in the formats of release 0.3. Run
this with Python 3.11 after each change of a stored format until that release, and never afterwards.
"""

import subprocess
import sysconfig
import tarfile
import tempfile
import venv
from pathlib import Path

from tests.multinode.release_0_2_writer import without_owner_and_logs

WRITE = """
import pathlib
from tests.multinode.release_0_2_writer import write
write(pathlib.Path("killed").absolute())
"""


def linked_python(folder):
    """Return a Python that reaches this checkout through links, so that no file has its path."""
    venv.create(folder / "venv", symlinks=True)
    links = {"source": Path(__file__).parents[2], "libraries": sysconfig.get_path("purelib")}
    for name, target in links.items():
        (folder / name).symlink_to(target)
    (site,) = folder.glob("venv/lib/*/site-packages")
    (site / "links.pth").write_text("".join(f"{folder / name}\n" for name in links))
    python, command = folder / "venv/bin/python", folder / "venv/bin/zray-node"
    command.write_text(f"#!{python}\nfrom zray.cli import main\nmain()\n")
    command.chmod(0o700)
    return python


if __name__ == "__main__":
    with tempfile.TemporaryDirectory(prefix="zray-") as folder:
        subprocess.run([linked_python(Path(folder)), "-c", WRITE], cwd=folder, check=True)
        with tarfile.open(Path(__file__).with_name("release_0_3.tar.xz"), "w:xz") as archive:
            archive.add(Path(folder, "killed"), "killed", filter=without_owner_and_logs)
