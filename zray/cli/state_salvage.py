"""`zray-node state --salvage`, which copies the last good state of each actor to a new directory.

A journal is kept up to its first damaged record. A key database keeps each row whose checksum is
right, and gets older copies of the others from its free pages if they are still there. The source
is only read, and the new directory gets its name only when it is complete.
"""

import contextlib
import os
import shutil
import sys
import tempfile
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from contextlib import closing
from itertools import takewhile

from msgspec import Struct, field

from zray import errors
from zray.actors.keyed import database
from zray.cli.state_files import StoredActor, StoredDirectory, intact_records, is_shard, noting
from zray.cli.state_losses import Losses, key_name
from zray.host.fsync import make_directory, sync_directory, write_atomically
from zray.journal import durable_directory, durable_hints, journal_reader
from zray.journal.cells import DIGESTS, DIGESTS_MAX, DONE, END, START
from zray.journal.checkpoints import DatabaseVersion
from zray.journal.durable_journal import DurableJournal, Seal, read_seals
from zray.journal.durable_manifest import MANIFEST_FILE, Entry, label, pack_manifest
from zray.journal.journal import (
    DATABASE_SUFFIX,
    PAGE_BYTES,
    DamagedFileError,
    Record,
    records_begin,
)
from zray.journal.journal_reader import CHECKPOINT, JournalContents
from zray.journal.lmdb_pages import KeyRange, Meta, PageFile, Row
from zray.protocol import knobs
from zray.protocol.packing import packb
from zray.protocol.sizes import first_items

_KEPT_WITHOUT_CALLS = (
    journal_reader.ANSWERED,
    journal_reader.CODE,
    journal_reader.OBJECT,
    journal_reader.FENCING,
    journal_reader.SUBSCRIPTIONS,
)
"""The records after a checkpoint that stay true if its later calls are dropped."""
_ONLY_FROM_HOLES = (database.ITEM, database.ANSWER, database.DELETION)
"""Such rows are often deleted, so an older copy is taken only where a row must be missing."""
_SHOWN_KEYS_MAX = knobs.counts(20)
"""The number of keys that the report names. Its JSON has all."""


class SalvagedActor(Struct):
    """The result of the salvage of one actor."""

    name: str
    namespace: str | None
    journal: str
    problems: list[str]
    calls: int = 0
    lost: list[str] = field(default_factory=list)
    lost_keys: list[str] = field(default_factory=list)
    """The repr() of each lost key whose name is still readable."""
    older_keys: list[str] = field(default_factory=list)
    """The repr() of each key that may have an earlier state, or may have been deleted."""
    keys_with_lost_items: list[str] = field(default_factory=list)
    """The repr() of each key whose stored collections may lack items, or may have older ones."""


class SalvageReport(Struct):
    """The result of the command."""

    directory: str
    problems: list[str]
    actors: list[SalvagedActor]
    next_step: str

    def lines(self) -> Iterator[str]:
        yield from self.problems
        for actor in self.actors:
            yield f"{actor.name} ({actor.journal}): kept {actor.calls} calls"
            yield from (f"  {each}" for each in actor.problems)
            yield from (f"  lost: {each}" for each in actor.lost or ["nothing"])
            for title, keys in (
                ("lost keys", actor.lost_keys),
                ("older keys", actor.older_keys),
                ("keys with lost or older items", actor.keys_with_lost_items),
            ):
                if keys:
                    more = " and more (see --json)" if len(keys) > _SHOWN_KEYS_MAX else ""
                    shown = first_items(
                        keys, _SHOWN_KEYS_MAX, lambda: knobs.reached("_SHOWN_KEYS_MAX")
                    )
                    yield f"  {title}: {', '.join(shown)}{more}"
        if any(actor.lost for actor in self.actors):
            yield "What lost calls have sent to other actors has still happened."
        yield self.next_step


def salvage(source: StoredDirectory, target: str, last_checkpoint: list[str]) -> SalvageReport:
    """Write the new directory.

    Args:
        last_checkpoint: the names of the actors that lose their calls after the last checkpoint.
    """
    target = os.path.abspath(target)
    if os.path.lexists(target) and not (os.path.isdir(target) and not os.listdir(target)):
        raise errors.OptionError(f"{target} exists: name a new directory", option="salvage")
    if not source.is_node and (running := [each.name for each in source.actors if each.is_running]):
        raise errors.DurabilityError(
            f"{source.path} is in use by {', '.join(running)}: stop that program first"
        )
    actors = [each for each in source.actors if not each.is_running]
    for name in last_checkpoint:
        if not any(_is_named(each, name) for each in actors):
            text = f"{source.path} has no stopped actor named {name!r}"
            raise errors.OptionError(text, option="last_checkpoint")
    report = SalvageReport(target, source.problems, [], _next_step(source, target))
    parent, partial = os.path.dirname(target), ""
    try:
        make_directory(parent, 0o700)
        partial = tempfile.mkdtemp(".new", f"{os.path.basename(target)}.", parent)
        for actor in actors:
            drops_calls = any(_is_named(actor, name) for name in last_checkpoint)
            report.actors.append(
                _salvage_actor(actor, partial, drops_calls=drops_calls, is_on_node=source.is_node)
            )
        if not source.is_node:
            _write_manifest(source, partial)
            durable_hints.copy(source.path, partial)
        sync_directory(partial)
        os.rename(partial, target)
        sync_directory(parent)
    except OSError as error:
        text = f"{target} can't be written ({error}): choose another directory"
        raise errors.DurabilityError(text) from None
    finally:
        shutil.rmtree(partial, ignore_errors=True)
    return report


def _is_named(actor: StoredActor, name: str) -> bool:
    return actor.name == (label(name) if actor.entry.name else durable_directory.readable(name))


def _next_step(source: StoredDirectory, target: str) -> str:
    if source.is_node:
        return (
            f"Copy the actor's journal from {target} over the one in {source.path}, and over its"
            " replica on another node if it has one. Then create the actor again."
        )
    return f"Use durable={target!r}, or move that directory to the place of {source.path}."


def _write_manifest(source: StoredDirectory, target: str) -> None:
    if source.problems:
        source.problems.append("A journal may be missing or stale without a sign of that.")
    if not source.token:
        source.problems.append("The directory's id is lost, so stored handles reach no actor.")
    # Stored handles and the hash seed of a replay depend on the token.
    token = source.token or durable_directory.new_token()
    old = [actor.entry for actor in source.actors]
    entries = [Entry(each.stem, each.namespace, each.name, commit=1) for each in old]
    write_atomically(os.path.join(target, MANIFEST_FILE), pack_manifest(token, entries), sync=True)
    identity = token.encode() + durable_directory.FORMAT_LINE
    write_atomically(os.path.join(target, durable_directory.ID_FILE), identity, sync=True)


# -- Journals ------------------------------------------------------------------------------------


def _salvage_actor(
    actor: StoredActor, directory: str, *, drops_calls: bool, is_on_node: bool
) -> SalvagedActor:
    file_name = os.path.basename(actor.path)
    result = SalvagedActor(actor.name, actor.entry.namespace, file_name, actor.problems)
    seal = actor.intact.seal if actor.intact else _newest_seal(actor)
    records, is_whole = ([], False) if actor.is_foreign else _good_records(actor.path, seal)
    last = max((at for at, (kind, _data) in enumerate(records) if kind == CHECKPOINT), default=-1)
    if drops_calls:
        later = records[last + 1 :]
        records[last + 1 :] = [(kind, data) for kind, data in later if kind in _KEPT_WITHOUT_CALLS]
    contents = JournalContents(records)
    checkpoint, done = contents.checkpoint, seal.cells[DONE] if seal else 0
    if checkpoint is not None:
        # Without its seal, a call is known to have finished only if a record has its checksum.
        finished = takewhile(lambda call: call.digest is not None, contents.calls)
        known = done if is_whole and not drops_calls else checkpoint.completed + len([*finished])
        result.calls = max(checkpoint.completed, known)
        if done > result.calls:
            result.lost.append(f"{done - result.calls} calls, from call {result.calls + 1} on")
        elif actor.intact is None:
            result.lost.append(f"any calls after call {result.calls}")
    elif actor.intact is None:
        result.lost.append("all that was in its journal, so its __init__ runs again")
    path, version = os.path.join(directory, file_name), None
    if checkpoint is not None:
        version = checkpoint.shard.database
    if is_shard(contents) or os.path.exists(actor.path + DATABASE_SUFFIX):
        rows = _good_rows(actor.path + DATABASE_SUFFIX, version, contents.rows, result)
        version = database.create_database(path + DATABASE_SUFFIX, rows, sync=True)
        if checkpoint is not None:
            key_count = None if result.lost else checkpoint.shard.key_count
            shard = checkpoint.shard._replace(database=version, key_count=key_count)
            header = checkpoint._replace(shard=shard).header()
            records[last] = CHECKPOINT, header + contents.state
    if result.lost or is_on_node:  # With this record, the cluster accepts a stale journal.
        known = contents.fencing.token if contents.fencing else 0
        records.append((journal_reader.FENCING, packb(journal_reader.Fencing.after_loss(known))))
    _write_journal(path, records, result.calls, seal)
    return result


def _write_journal(path: str, records: list[Record], done: int, seal: Seal | None) -> None:
    """Create a journal. Its mappings keep the file open for as long as this frame lives."""
    with closing(DurableJournal(path, lambda: None)) as journal:
        for kind, data in records:
            journal.append_parts(kind, [data])
        journal.cells[DONE] = done
        if seal is not None:
            journal.cells[DIGESTS : DIGESTS + DIGESTS_MAX] = seal.ring
        journal.sync()


def _newest_seal(actor: StoredActor) -> Seal | None:
    with contextlib.suppress(OSError), open(actor.path, "rb") as file:
        return max(read_seals(file.read(PAGE_BYTES).ljust(PAGE_BYTES, b"\0")), default=None)
    return None


def _good_records(path: str, seal: Seal | None) -> tuple[list[Record], bool]:
    """Return the longest usable run of records, and whether it has all that the seal covers."""
    first = PAGE_BYTES
    with contextlib.suppress(OSError):  # intact_records() reports that.
        first = records_begin(path)
    start, end = (seal.cells[START], seal.cells[END]) if seal else (first, sys.maxsize)
    for begin in (start, first):  # The dead prefix has earlier checkpoints.
        damage: list[str] = []
        records = intact_records(path, begin, end, damage)
        if any(kind == CHECKPOINT for kind, _data in records):
            return records, not damage and end <= os.path.getsize(path)
    return [], False


# -- Key databases -------------------------------------------------------------------------------


def _good_rows(
    path: str,
    version: DatabaseVersion | None,
    recent: Mapping[bytes, bytes | None],
    result: SalvagedActor,
) -> Iterator[Row]:
    """Yield the usable rows of a database, and then add the losses to `result`.

    Args:
        recent: the rows in the journal, which replace those of the database.
    """
    expected, count = None if version is None else version.rows, 0
    losses, is_read = Losses(), False
    for key, value in recent.items():
        if value is not None:
            losses.on_row(key, value)
    with noting(result.problems), closing(PageFile(path)) as pages:
        with contextlib.suppress(DamagedFileError):  # _best_meta() reports that.
            if version is not None:
                expected = (version := pages.resolve(version)).rows
        meta = _best_meta(pages, version, result)
        if meta is not None and (version is None or meta.generation > version.generation):
            expected = meta.rows
        is_checked = version is not None or database.has_checksums(pages)
        rows = _checked_rows(pages, meta, losses, result) if is_checked else _plain_rows(pages)
        for key, value in rows:
            count += 1
            if key not in recent:
                losses.on_row(key, value)
            if key != database.FORMAT_KEY:
                yield key, value
        is_read = is_checked
    if not is_read and (expected is None or count < expected):
        losses.holes = [KeyRange()]
    unnamed = _key_names(losses.lost_owners() - recent.keys())
    named = {*result.lost_keys, *result.older_keys}
    result.lost_keys += (each for each in unnamed if each not in named)
    if expected is None:
        result.lost.append("an unknown number of keys, which start without state")
    elif count < expected or result.lost_keys:
        missing = max(expected - count, len(result.lost_keys))
        may_lack_states = losses.may_lack(database.STATE) or losses.may_lack(database.LONG_STATE)
        effect = "; a key that has lost its own row starts without state" * may_lack_states
        result.lost.append(f"{missing} of the {expected} rows of its database{effect}")
    if result.older_keys:
        result.lost.append(f"perhaps the latest changes of {len(result.older_keys)} keys")
    if keys := losses.keys_with_lost_items():
        result.keys_with_lost_items = keys
        result.lost.append(
            f"perhaps items of the stored collections of {len(keys)} keys; such an item raises"
            " DurabilityError, is absent or has an earlier value, and a deleted one may be back"
        )
    if losses.may_lack_answers():
        result.lost.append(
            "perhaps answers to calls with a request id; a repeat of such a request runs again"
        )


def _best_meta(
    pages: PageFile, version: DatabaseVersion | None, result: SalvagedActor
) -> Meta | None:
    meta = None
    with noting(result.problems):
        if version is not None:
            meta = pages.meta_of(version.generation)
            pages.verify(version)
    with noting(result.problems):
        meta = meta or pages.latest()
        if version is not None and meta.generation != version.generation:
            first, last = sorted((meta.generation, version.generation))
            result.lost.append(f"changes of any key between the generations {first} and {last}")
    return meta


def _plain_rows(pages: PageFile) -> Iterator[Row]:
    """Yield the readable rows of a file of format 1."""
    with contextlib.suppress(DamagedFileError):  # _best_meta() has reported that.
        for _keys, rows in pages.leaves(pages.latest().root, lambda _keys: None):
            yield from rows


def _checked_rows(
    pages: PageFile, meta: Meta | None, losses: Losses, result: SalvagedActor
) -> Iterator[Row]:
    unreadable, found, damaged = [KeyRange()] if meta is None else [], set[bytes](), set[bytes]()
    gaps, holes, damaged_count = list[KeyRange](), list[KeyRange](), 0
    for keys, rows in pages.leaves(meta.root, unreadable.append) if meta else ():
        low, is_in_hole = keys.low, False
        for key, stored in rows:
            if not database.is_intact(key, stored):
                damaged.add(key)
                gaps.append(keys)
                is_in_hole, damaged_count = True, damaged_count + 1
            elif key not in found:
                found.add(key)
                if is_in_hole:
                    holes.append(KeyRange(low, key))
                low, is_in_hole = key + b"\0", False
                yield key, stored[database.ROW_HEADER_BYTES :]
        if is_in_hole:
            holes.append(KeyRange(low, keys.high))
    gaps, holes = sorted(gaps + unreadable), sorted(holes + unreadable)
    if any(pages.path in each for each in result.problems) and not (gaps or result.lost):
        result.lost.append("no row that a checksum reveals, but keys of a stale page may be older")
    # A damaged page header can hide rows, and leave no trace of their place.
    has_hidden_rows = meta and not unreadable and len(found) + damaged_count < meta.rows
    losses.holes = [KeyRange()] if has_hidden_rows else holes
    older = _older_copies(pages, gaps, holes, found) if gaps else {}
    result.older_keys += _key_names(set(older))
    result.lost_keys += _key_names(damaged - found - set(older))
    for key, stored in older.items():
        yield key, stored[database.ROW_HEADER_BYTES :]


def _older_copies(
    pages: PageFile, gaps: list[KeyRange], holes: list[KeyRange], found: set[bytes]
) -> dict[bytes, bytes]:
    """Return the newest intact copy of each missing row in the gaps, from any page of the file.

    Args:
        gaps: the damaged pages.
        holes: their parts between the intact rows.
    """
    copies: dict[bytes, bytes] = {}
    for key, stored in pages.carve():
        ranges = holes if key.startswith(_ONLY_FROM_HOLES) else gaps
        at = bisect_right(ranges, key, key=lambda each: each.low)
        is_missing = at and key < ranges[at - 1].high and key not in found
        if is_missing and database.is_intact(key, stored):
            copies[key] = max(copies.get(key, stored), stored, key=database.generation_of)
    return copies


def _key_names(rows: set[bytes]) -> list[str]:
    kinds = database.STATE, database.LONG_STATE
    return [key_name(row) for row in sorted(rows) if row.startswith(kinds)]
