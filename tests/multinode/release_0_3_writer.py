"""Wrote release_0_3.tar.xz. Only zray 0.3 (commit fc43bf7b) may run it, in an empty directory.

The archive has three folders, each from after a SIGKILL of all processes:

- "killed" is that folder of release_0_2_writer.py, and a backup with the shard of KEYS.
- "unfinished" has a durable directory whose keys and actors were in the middle of calls.
- "cluster" has two nodes with replicated shards, subscriptions and a running job with retries. It
  also has their backup and an exported journal.
"""

import json
import os
import subprocess
import tarfile
import tempfile
import venv
from functools import partial
from pathlib import Path

import psutil

import zray

PROGRAM = Path(__file__).with_name("release_0_3_program.py")
JOB = """
import os, threading
print("attempt with", os.environ["WORD"], flush=True)
os.environ.get("IS_LATER_RELEASE") or threading.Event().wait()
"""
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
    """Return a Python that reaches the release through links, so that no file has its path."""
    venv.create(folder / "venv", symlinks=True)
    links = {
        "source": Path(zray.__file__).parents[1],
        "libraries": Path(psutil.__file__).parents[1],
    }
    for name, target in links.items():
        (folder / name).symlink_to(target)
    (site,) = folder.glob("venv/lib/*/site-packages")
    (site / "links.pth").write_text("".join(f"{folder / name}\n" for name in links))
    python, command = folder / "venv/bin/python", folder / "venv/bin/zray-node"
    command.write_text(f"#!{python}\nfrom zray.cli import main\nmain()\n")
    command.chmod(0o700)
    return python


def kill(*roots):
    processes = [each for root in roots for each in (root, *root.children(recursive=True))]
    for process in processes:
        process.suspend()
    for process in reversed(processes):
        process.kill()


def write_killed(python, folder, step, *names):
    """Run a step of the program on nodes with these names, and kill all their processes."""
    (project := folder / "project").mkdir(parents=True)
    env, nodes = os.environ | {"ZRAY_ADDRESS": str(folder / names[0])}, []

    def command(*words):
        line = [python.with_name("zray-node"), *map(str, words)]
        return subprocess.check_output(line, cwd=project, env=env, text=True).strip()

    for name in names:
        role = ["--join", nodes[0]["address"]] if nodes else ["--head"]
        options = ["--keys", "none", "--num-cpus", "2", "--dir", folder / name, "--json"]
        nodes.append(json.loads(command("start", *role, *options)))
    with PROGRAM.open() as source:  # Code from stdin names no file.
        line = [python, "-", step]
        driver = psutil.Popen(line, cwd=folder, env=env, stdin=source, stdout=subprocess.PIPE)
    assert driver.stdout.readline() == b"null\n"
    if step == "write_cluster":
        (project / "job.py").write_text(JOB)
        job = command("run", "--detach", "--retries", "2", "--env", "WORD=stored", "job.py")
        (folder / "job").write_text(job)
        while "attempt with stored" not in command("logs", "--job", job):
            pass
        head = ("--dir", folder / names[0])
        command("gcs", "backup", folder / "tables.backup", *head)
        command("replay", "logged", "--export", folder / "exported.journal", *head)
    kill(driver, *(psutil.Process(each["pid"]) for each in nodes))


if __name__ == "__main__":
    from release_0_2_writer import without_owner_and_logs

    assert zray.__version__ == "0.3.0", "a later release would write its own formats"
    with tempfile.TemporaryDirectory(prefix="zray-") as name:
        python = linked_python(folder := Path(name))
        subprocess.run([python, "-c", WRITE], cwd=folder, check=True)
        write_backup(python, folder)
        write_killed(python, folder / "unfinished", "write_directory", "node")
        write_killed(python, folder / "cluster", "write_cluster", "node", "other")
        with tarfile.open("release_0_3.tar.xz", "w:xz") as archive:
            for part in ("killed", "unfinished", "unfinished/durable", "cluster"):
                is_whole = part != "unfinished"
                archive.add(folder / part, part, is_whole, filter=without_owner_and_logs)
