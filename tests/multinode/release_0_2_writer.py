"""Wrote release_0_2.tar.xz. Only zray 0.2 (commit fd75b2eb) may run it, in an empty directory.

The archive has three folders, each with a node's directory and a durable directory: "closed" after
the orderly stop of a head, "killed" after a SIGKILL of all its processes, and "standalone" after
the stop of a node without a cluster. "closed" also has a backup and an exported journal.
"""

import json
import os
import subprocess
import sys
import tarfile
from pathlib import Path

import psutil

PROGRAM = Path(__file__).with_name("release_0_2_program.py")
JOB = """
import sys, threading
print("output of", sys.argv[1], flush=True)
sys.exit(int(sys.argv[1])) if sys.argv[1].isdigit() else threading.Event().wait()
"""


def write(folder):
    node, project = folder / "node", folder / "project"
    project.mkdir(parents=True)
    (project / "job.py").write_text(JOB)
    env = os.environ | {"ZRAY_ADDRESS": str(node)}

    def command(*words, check=True):
        line = [Path(sys.executable).with_name("zray-node"), *map(str, words)]
        done = subprocess.run(line, cwd=project, env=env, check=check, stdout=subprocess.PIPE)
        return done.stdout.decode().strip()

    head = [] if folder.name == "standalone" else ["--head", "--keys", "none"]
    started = json.loads(command("start", *head, "--num-cpus", "2", "--dir", node, "--json"))
    jobs = {}
    for argument in ("0", "3", "cancelled", "running") if head else ():
        job = jobs[argument] = command("run", "--detach", "job.py", argument)
        while "output of" not in command("logs", "--job", job):
            pass
        if argument == "cancelled":
            command("cancel", job)
        if argument != "running":
            command("wait", job, check=False)
    (folder / "jobs.json").write_text(json.dumps(jobs))
    with PROGRAM.open() as source:  # Code from stdin names no file.
        line = [sys.executable, "-", "write", folder.name]
        driver = psutil.Popen(line, cwd=folder, env=env, stdin=source, stdout=subprocess.PIPE)
    assert driver.stdout.readline() == b"written\n"
    if folder.name == "killed":
        main = psutil.Process(started["pid"])
        processes = [driver, main, *main.children(recursive=True)]
        for process in processes:
            process.suspend()
        for process in reversed(processes):
            process.kill()
        return
    assert driver.wait() == 0
    if head:
        command("gcs", "backup", folder / "tables.backup", "--dir", node)
        command("replay", "kept replay", "--export", folder / "exported.journal", "--dir", node)
    command("stop", "--dir", node)


def without_owner_and_logs(entry):
    entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
    is_data = Path(entry.name).name not in ("logs", "project", "node.log", "gcs.log")
    return entry if is_data else None


if __name__ == "__main__":
    with tarfile.open("release_0_2.tar.xz", "w:xz") as archive:
        for kind in ("closed", "killed", "standalone"):
            write(Path(kind).absolute())
            archive.add(kind, filter=without_owner_and_logs)
