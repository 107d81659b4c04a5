"""`zray-node state`, which lists, verifies and salvages durable state without running user code."""

import hashlib
import os
import time
from contextlib import closing

from msgspec import Struct, field, json

from zray import errors
from zray.actors.keyed import database
from zray.actors.recovery.timer_table import pending_timers
from zray.cli.state_files import StoredActor, intact_records, is_shard, noting, read_directory
from zray.cli.state_salvage import salvage
from zray.cli.status import format_size
from zray.journal import durable_directory, durable_files
from zray.journal.cells import DONE, END, START
from zray.journal.durable_journal import IntactJournal
from zray.journal.journal import DATABASE_SUFFIX, records_begin
from zray.journal.journal_reader import JournalContents
from zray.journal.lmdb_pages import PageFile
from zray.protocol.packing import packb
from zray.serialization.source_records import code_version


class StateRequest(Struct, frozen=True):
    """The options of the command."""

    verify: bool
    salvage: str | None
    last_checkpoint: list[str]


class ActorRow(Struct):
    """One actor in the listing. A value is None if it is unknown or does not apply."""

    name: str
    namespace: str | None
    is_running: bool
    files: dict[str, int]
    """The size of each file in bytes."""
    problems: list[str]
    calls: int | None = None
    calls_after_checkpoint: int | None = None
    state_bytes: int | None = None
    keys: int | None = None
    has_uncounted_keys: bool = False
    """Release 0.2 has not recorded the number of the keys that are only in the journal."""
    timers: list[dict[str, float | None]] = field(default_factory=list)
    key_timers: int = 0
    """The number of the timers of a shard's keys, which `timers` does not list."""
    code_version: str | None = None


def run(path: str, request: StateRequest, *, as_json: bool) -> int:
    """Run the command. Return 1 if a listed directory is damaged, and else 0."""
    if request.last_checkpoint and request.salvage is None:
        raise errors.OptionError("--last-checkpoint needs --salvage", option="last_checkpoint")
    directory = read_directory(path)
    if request.salvage is not None:
        report = salvage(directory, request.salvage, request.last_checkpoint)
        print(json.encode(report).decode() if as_json else "\n".join(report.lines()))
        return 0
    rows = [_describe(actor) for actor in directory.actors]
    for actor in directory.actors if request.verify else ():
        if actor.intact is not None and not actor.is_running:
            _verify(actor, actor.intact, has_all_records=not directory.is_node)
    problems = [*directory.problems, *(each for row in rows for each in row.problems)]
    running = [row.name for row in rows if row.is_running]
    if as_json:
        is_verified = request.verify and not (problems or running)
        fields = {"actors": rows, "problems": problems, "is_verified": is_verified}
        print(json.encode({"directory": directory.path, **fields}).decode())
    else:
        _print_table(rows)
        if problems:
            advice = durable_directory.damage_advice(directory.path, is_on_node=directory.is_node)
            print("", *problems, f"To go on, {advice}.", sep="\n")
        elif request.verify and running:
            print(f"\nOnly the journals of running actors were verified: {', '.join(running)}.")
        elif request.verify:
            print("\nAll checksums are right.")
    return int(bool(problems))


def _describe(actor: StoredActor) -> ActorRow:
    paths = filter(os.path.exists, (actor.path, actor.path + DATABASE_SUFFIX))
    files = {os.path.basename(each): os.path.getsize(each) for each in paths}
    row = ActorRow(actor.name, actor.entry.namespace, actor.is_running, files, actor.problems)
    if actor.intact is None:
        return row
    cells = actor.intact.seal.cells
    # The records are verified. Only a running actor's compaction can make this read fail.
    contents = JournalContents(intact_records(actor.path, cells[START], cells[END], []))
    checkpoint = contents.checkpoint
    if checkpoint is None:
        return row
    finished = contents.calls[: max(0, cells[DONE] - checkpoint.completed)]
    row.calls, row.calls_after_checkpoint = checkpoint.completed + len(finished), len(finished)
    row.state_bytes, row.keys = len(contents.state), checkpoint.shard.key_count
    row.state_bytes += sum(len(key) + len(value or b"") for key, value in contents.rows.items())
    row.code_version, row.key_timers = _code_version(contents), checkpoint.shard.timer_count
    timers = pending_timers(checkpoint, finished)
    row.timers = [{"due": each.due, "period_s": each.period_s} for each in timers]
    with noting(actor.problems):
        if is_shard(contents) and not actor.is_running:
            _describe_database(row, actor.path + DATABASE_SUFFIX, actor.intact)
    return row


def _describe_database(row: ActorRow, path: str, intact: IntactJournal) -> None:
    if intact.database is not None:
        with closing(PageFile(path)) as pages:
            pages.meta_of(pages.resolve(intact.database).generation)
    if row.keys is None:
        kinds, rows = (database.STATE, database.LONG_STATE), database.read_rows(path)
        row.keys, row.has_uncounted_keys = sum(key.startswith(kinds) for key, _value in rows), True


def _code_version(contents: JournalContents) -> str | None:
    if contents.origin is None:
        return None
    if not contents.origin.is_old:
        return code_version(contents.origin.sources, contents.code)
    packed = packb(sorted(contents.origin.fingerprints.items()))
    return hashlib.blake2b(packed, digest_size=6).hexdigest()


def _verify(actor: StoredActor, intact: IntactJournal, *, has_all_records: bool) -> None:
    """Check what a listing does not read. A replica lacks the records before its start."""
    if has_all_records:
        obsolete: list[str] = []
        start = intact.seal.cells[START]
        intact_records(actor.path, min(start, records_begin(actor.path)), start, obsolete)
        actor.problems += (f"{each}, in a record that no resume needs" for each in obsolete)
    with noting(actor.problems):
        durable_files.check_database(actor.path, intact)
        if os.path.exists(path := actor.path + DATABASE_SUFFIX):
            for _row in database.read_rows(path, intact.database):
                pass


def _print_table(rows: list[ActorRow]) -> None:
    lines = [
        ["actor", "namespace", "status", "calls", "to replay", "keys", "size", "timers", "code"]
    ]
    for row in rows:
        status = "damaged" if row.problems else "running" if row.is_running else "stopped"
        keys = f"about {row.keys}" if row.has_uncounted_keys else row.keys
        timers = str(len(row.timers) + row.key_timers)
        if times := [due for each in row.timers if (due := each["due"])]:
            timers += time.strftime(", next %Y-%m-%d %H:%M:%S", time.localtime(min(times)))
        size, calls = format_size(sum(row.files.values())), (row.calls, row.calls_after_checkpoint)
        cells = (row.name, row.namespace, status, *calls, keys, size, timers, row.code_version)
        lines.append(["-" if cell in (None, "") else str(cell) for cell in cells])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    for line in lines:
        print("  ".join(map(str.ljust, line, widths)).rstrip())
