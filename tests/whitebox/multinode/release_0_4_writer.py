"""Wrote tests/multinode/release_0_4.tar.xz. Only zray 0.4.0 (commit cfe9b382) may run it.

Run it as root with `python -m`, in a directory that has only a link to `tests`. It sets a host name
and a boot id in namespaces of its own, so every machine opens the files as it would after a reboot.

Each folder of the archive is from after a SIGKILL of all processes:

- "killed", "unfinished" and "cluster" are those folders of release_0_3_writer.py.
- "revived_KIND" has the data of release_0_4_program.py, and its reports in lives.json.
  "revived_cluster" also has the actors of MODULES and ABSENT, and a backup that omits the latter.
"""

import json
import lzma
import os
import socket
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import psutil

import zray
from tests.multinode import release_0_3_writer as earlier
from tests.multinode.release_0_2_writer import without_owner_and_logs
from tests.multinode.release_0_4_program import BOOT_ID, KINDS
from tests.whitebox.multinode import release_0_4_formats as formats

PROGRAM = Path(__file__).parents[2] / "multinode" / "release_0_4_program.py"
ARCHIVE = Path("release_0_4.tar.xz")
LOWER_LIMIT = "from zray.actors.recovery import dedup_table; dedup_table._HEAP_BYTES_MAX = 1"
"""With this limit, one actor writes a low-water mark without 1 GiB of results."""
MODULES = """
import pathlib, sys, zray
sys.path.append(str(pathlib.Path("../library").resolve()))
import outside

def read_file():
    return pathlib.Path("word.txt").read_text()

class Importer:
    def keep(self, function): self.function = function
    def read(self):
        import beside, outside
        return [beside.WORD, outside.WORD, zray.get(self.function.remote())]

zray.init(namespace="modules")
options = dict(name="importer", lifetime="detached", recovery="state", durable=True, num_cpus=0)
function = zray.remote(runtime_env={"working_dir": "../files"})(read_file)
assert zray.get(function.remote()) == "uploaded"
zray.get(zray.remote(Importer).options(**options).remote().keep.remote(function))
"""
ABSENT = """
import zray

class Absent:
    def write(self, word): self.word = word
    def read(self): return self.word

zray.init(namespace="absent", send_modules=False)
options = dict(name="absent", lifetime="detached", recovery="state", durable=True, num_cpus=0)
actor = zray.remote(Absent).options(resources={"absent": 1}, **options).remote()
zray.get(actor.write.remote("returned"))
"""
PROJECT = {
    "script/modules.py": MODULES,
    "script/absent.py": ABSENT,
    "script/beside.py": "WORD = 'beside'",
    "library/outside.py": "WORD = 'outside'",
    "files/word.txt": "uploaded",
}


def write_life(python, folder, kind, life):
    """Start the nodes, run one step of the program, kill all processes, and return its report."""
    (arrivals := folder / "project" / life).mkdir(parents=True)
    env, nodes = os.environ | {"ZRAY_ADDRESS": str(folder / "node")}, []
    env |= {"ARRIVALS": str(arrivals), "LOWER_LIMIT": LOWER_LIMIT}

    def command(name, *words):
        line = [python.with_name("zray-node"), *words, "--dir", folder / name, "--json"]
        return json.loads(subprocess.check_output(line, cwd=folder, env=env))

    def start(name, *options):
        if kind == "cluster":
            options += (
                "--keys",
                "none",
                *(["--join", nodes[0]["address"]] if nodes else ["--head"]),
            )
        nodes.append(command(name, "start", "--num-cpus", "2", *options))

    def run(script):
        subprocess.run([python, script], cwd=folder / "project/script", env=env, check=True)

    for name in ("node", "other") if kind == "cluster" else ("node",):
        start(name)
    with PROGRAM.open() as source:  # Code from stdin names no file.
        line = [python, "-", f"write_{life}", kind]
        driver = psutil.Popen(line, cwd=folder, env=env, stdin=source, stdout=subprocess.PIPE)
    report = json.loads(driver.stdout.readline())
    if (kind, life) == ("cluster", "first"):
        run("modules.py")
        start("absent", "--resources", '{"absent": 1}')
        run("absent.py")
    elif kind == "cluster":
        assert len(command("node", "gcs", "backup", "tables.backup")["omitted"]) == 1
    earlier.kill(driver, *(psutil.Process(each["pid"]) for each in nodes))
    driver.wait()
    return report


def write_revived(python, folder, kind):
    for name, text in PROJECT.items():
        (path := folder / "project" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    lives = [write_life(python, folder, kind, life) for life in ("first", "second")]
    (folder / "lives.json").write_text(json.dumps(lives))


def write_earlier_programs(python, folder):
    subprocess.run([python, "-c", earlier.WRITE], cwd=folder, check=True)
    earlier.write_backup(python, folder)
    earlier.write_killed(python, folder / "unfinished", "write_directory", "node")
    earlier.write_killed(python, folder / "cluster", "write_cluster", "node", "other")


def set_host_name_and_boot_id(folder):
    socket.sethostname("writer")
    (path := folder / "boot_id").write_text(BOOT_ID + "\n")
    subprocess.run(["mount", "--bind", path, "/proc/sys/kernel/random/boot_id"], check=True)


def write_archive(folder):
    parts = ["killed", "unfinished/durable", "cluster", "revived_cluster", "revived_standalone"]
    parts += ["revived_directory/durable", "revived_directory/lives.json"]
    # A revival makes hard links, which the tests do not extract.
    with tarfile.open(ARCHIVE, "w:xz", preset=9, dereference=True) as archive:
        for part in parts:
            archive.add(folder / part, part, filter=without_owner_and_logs)
    data = lzma.decompress(ARCHIVE.read_bytes())
    for path in (Path(zray.__file__).parents[1], PROGRAM.resolve().parents[2], sys.prefix):
        assert os.fsencode(path) not in data, path


def main():
    assert zray.__version__ == "0.4.0", "a later release would write its own formats"
    with tempfile.TemporaryDirectory(prefix="zray-") as name:
        set_host_name_and_boot_id(folder := Path(name))
        python = earlier.linked_python(folder)
        for kind in KINDS:
            write_revived(python, folder / f"revived_{kind}", kind)
        write_earlier_programs(python, folder)
        formats.check(folder)
        write_archive(folder)


if __name__ == "__main__":
    if sys.argv[1:] != ["unshared"]:
        os.execvp("unshare", ["unshare", "--uts", "--mount", *sys.orig_argv, "unshared"])
    main()
