"""Wrote tests/multinode/release_0_5.tar.xz. Only zray 0.5.0 (commit 309bf4a4) may run it.

Run it as release_0_4_writer.py describes. The archive has the folders of that writer, and
"steps_KIND" with the data of release_0_5_program.py and its report in report.json.
"""

import json
import lzma
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import psutil

import zray
from tests.multinode.release_0_2_writer import without_owner_and_logs
from tests.multinode.release_0_3_writer import kill, linked_python
from tests.multinode.release_0_5_program import KINDS
from tests.whitebox.multinode import release_0_4_writer as earlier
from zray.brokers.gcs.backup import rows_from_parts
from zray.host.backup_file import read_parts
from zray.journal import journal_reader
from zray.journal.journal import read_journal
from zray.journal.journal_store import unpack_manifest
from zray.protocol.journal_records import TOMBSTONE_PREFIX

PROGRAM = Path(__file__).parents[2] / "multinode" / "release_0_5_program.py"
ARCHIVE = Path("release_0_5.tar.xz")


def write_steps(python, folder, kind):
    """Start the nodes, run the program until each method waits, and kill all processes."""
    (arrivals := folder / "project").mkdir(parents=True)
    env = os.environ | {"ZRAY_ADDRESS": str(folder / "node"), "ARRIVALS": str(arrivals)}

    def command(name, *words):
        line = [python.with_name("zray-node"), *words, "--dir", folder / name, "--json"]
        return json.loads(subprocess.check_output(line, cwd=folder, env=env))

    start = ("start", "--num-cpus", "2", *(["--keys", "none"] if kind == "cluster" else []))
    nodes = [command("node", *start, *(["--head"] if kind == "cluster" else []))]
    if kind == "cluster":
        nodes.append(command("other", *start, "--join", nodes[0]["address"]))
    with PROGRAM.open() as source:  # Code from stdin names no file.
        line = [python, "-", "write", kind]
        driver = psutil.Popen(line, cwd=folder, env=env, stdin=source, stdout=subprocess.PIPE)
    (folder / "report.json").write_text(json.dumps(json.loads(driver.stdout.readline())))
    if kind == "cluster":
        assert not command("node", "gcs", "backup", "tables.backup")["omitted"]
    kill(driver, *(psutil.Process(each["pid"]) for each in nodes))
    driver.wait()


def check_formats(folder):
    """Check with the readers of release 0.5 that the folders have the formats that it has added."""
    for each in folder.glob("steps_*"):
        journals = [[*read_journal(str(path))] for path in each.glob("*/*.journal")]
        kinds = [[kind for kind, _data in records] for records in journals]
        assert any(journal_reader.SUBSCRIPTIONS in one for one in kinds)
        assert any(one.count(journal_reader.ROWS) > 1 for one in kinds)

    def records_of(kind):
        paths = folder.glob(f"steps_{kind}/*/*.journal.manifest")
        return [unpack_manifest(each.read_bytes()).record for each in paths]

    assert any(each.spec.address for each in records_of("standalone"))
    rows = rows_from_parts(read_parts(folder / "steps_cluster/tables.backup"))
    assert any(row.key.startswith(TOMBSTONE_PREFIX) for row in rows)


def write_archive(folder):
    parts = ["killed", "unfinished/durable", "cluster"]
    for subject, report in ("revived", "lives.json"), ("steps", "report.json"):
        parts += [f"{subject}_cluster", f"{subject}_standalone"]
        parts += [f"{subject}_directory/durable", f"{subject}_directory/{report}"]
    # A revival makes hard links, which the tests do not extract.
    with tarfile.open(ARCHIVE, "w:xz", preset=9, dereference=True) as archive:
        for part in parts:
            archive.add(folder / part, part, filter=without_owner_and_logs)
    data = lzma.decompress(ARCHIVE.read_bytes())
    for path in (Path(zray.__file__).parents[1], PROGRAM.resolve().parents[2], sys.prefix):
        assert os.fsencode(path) not in data, path


def main():
    assert zray.__version__ == "0.5.0", "a later release would write its own formats"
    with tempfile.TemporaryDirectory(prefix="zray-") as name:
        earlier.set_host_name_and_boot_id(folder := Path(name))
        python = linked_python(folder)
        for kind in KINDS:
            write_steps(python, folder / f"steps_{kind}", kind)
        check_formats(folder)
        for kind in KINDS:
            earlier.write_revived(python, folder / f"revived_{kind}", kind)
        earlier.write_earlier_programs(python, folder)
        write_archive(folder)


if __name__ == "__main__":
    if sys.argv[1:] != ["unshared"]:
        os.execvp("unshare", ["unshare", "--uts", "--mount", *sys.orig_argv, "unshared"])
    main()
