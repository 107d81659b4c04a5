"""Checks that the folders of release_0_4_writer.py have each format that release 0.4 has added.

The writer runs these checks with the readers of that release, so they need not follow later ones.
"""

import json
import re

from zray.brokers.gcs.backup import rows_from_parts
from zray.brokers.gcs.commands import CODE_INDEX, SETTINGS_TABLE
from zray.host.backup_file import read_parts
from zray.journal.journal import read_journal
from zray.journal.journal_reader import CHECKPOINT, JournalContents
from zray.journal.journal_store import unpack_manifest
from zray.protocol.packing import packb, unpackb


def check_backup(path):
    assert path.read_bytes().startswith(b"zraybackup\4\0")
    parts = read_parts(path)
    assert [len(keys) for kind, keys in map(unpackb, parts) if kind == "omitted"] == [1]
    tables = {}
    for table, key, entry in rows_from_parts(parts):
        tables.setdefault(table, {})[key] = entry.value
    for table in ("nodes", "jobs"):
        rows = [unpackb(each) for each in tables[table].values()]
        assert (3, "0.4.0", 5) in {(row[0], *row[-2:]) for row in rows}
    assert unpackb(tables[SETTINGS_TABLE][b"version"]) == 5
    assert tables[CODE_INDEX]


def check_module_archive(folder):
    manifests = folder.glob("*/files/script-*/.manifest.json")
    assert {json.loads(each.read_text())["format"] for each in manifests} == {2}


def check_revival(folder):
    first, second = json.loads((folder / "lives.json").read_text())
    assert not {*first["ids"]} & {*second["ids"]}
    if folder.name != "revived_directory":  # A durable directory is resumed, and has no catalog.
        paths = [*folder.glob("node/*.manifest"), *folder.glob("other/*.manifest")]
        records = [unpack_manifest(each.read_bytes()).record for each in paths]
        revived = [each for each in records if each.lifecycle.is_revived and each.generation == 2]
        assert {each.spec.name for each in revived} == {each.spec.name for each in records}
        assert {*first["ids"]} <= {each.previous.hex() for each in revived}


def check_journals(folder):
    journals = [[*read_journal(str(path))] for path in folder.glob("*/*.journal")]
    assert {data[0] for each in journals for kind, data in each if kind == CHECKPOINT} == {3}
    contents = [JournalContents(each) for each in journals]
    assert any(each.checkpoint and each.checkpoint.clock for each in contents)
    assert any(each.origin.captured for each in contents)

    entries = [row for each in contents for one in each.attempt_records for row in one.entries]
    assert "the epoch of the monotonic clock" in dict(entries)
    calls = [entry for sequence, entry in entries if isinstance(sequence, bytes)]
    assert any(any(puts) for _method, _checksum, _position, _branch, puts in calls)

    updates = [fields for each in contents for _kind, fields in each.dedup_records]
    assert b"stream" in packb(updates)
    assert any(span[-1] is True for _call, _added, removed in updates for span in removed), "a mark"

    shards = [bytes(each.state) for each in contents]
    shards += [path.read_bytes() for path in folder.glob("*/*.keys")]
    subscription = rb"\x97\x02\xc4.{1,40}committed"  # This starts a SubscriptionRow of format 2.
    assert any(re.search(subscription, each, re.DOTALL) for each in shards)


def check(folder):
    check_backup(folder / "revived_cluster/tables.backup")
    check_module_archive(folder / "revived_cluster")
    for each in folder.glob("revived_*"):
        check_revival(each)
        check_journals(each)
