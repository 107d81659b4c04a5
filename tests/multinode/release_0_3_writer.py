"""Writes release_0_3.tar.xz: python -m tests.multinode.release_0_3_writer.

The archive has the folder "killed" of release_0_2_writer.py, in the formats of release 0.3, and a
backup with the shard of KEYS.

Run this with Python 3.11 after each change of a stored format, but never after that release.
"""

import os
import subprocess
import sysconfig
import tarfile
import tempfile
import venv
from functools import partial
from pathlib import Path

from tests.multinode.release_0_2_writer import without_owner_and_logs

WRITE = """
import pathlib
from tests.multinode.release_0_2_writer import write
write(pathlib.Path("killed").absolute())
"""
KEYS = """
import sys, zray

class Note:
    def __init__(self, key): self.text = ""
    def write(self, text):
        self.text = text
        self.timer = zray.get_runtime_context().current_actor.write.options(after=9e8).remote("")
    def read(self): return self.text

zray.init(send_modules=False)
notes = zray.KeyedActors(Note, name="notes", shards=1, durable=True)
for key in range(200):
    if sys.argv[1] == "write":
        zray.get(notes[key].write.remote(f"{key:500}"))
    assert zray.get(notes[key].read.remote()) == f"{key:500}"
"""


def write_backup(python, folder):
    run = partial(
        subprocess.run,
        cwd=folder,
        check=True,
        text=True,
        env=os.environ | {"ZRAY_ADDRESS": f"{folder}/node"},
    )
    command, node = python.with_name("zray-node"), ("--dir", f"{folder}/node")
    run([command, "start", "--head", "--keys", "none", *node])
    try:
        run([python, "-", "write"], input=KEYS)
        run([command, "gcs", "backup", "killed/keys.backup", *node])
    finally:
        run([command, "stop", *node])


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
        python = linked_python(Path(folder))
        subprocess.run([python, "-c", WRITE], cwd=folder, check=True)
        write_backup(python, folder)
        with tarfile.open(Path(__file__).with_name("release_0_3.tar.xz"), "w:xz") as archive:
            archive.add(Path(folder, "killed"), "killed", filter=without_owner_and_logs)
