"""Lets the creator of a durable actor read the summary of the arguments of its first creation.

The actor's journal has that summary (zray/journal/constructor_arguments.py). A creator reads it
from there if the journal is in a `durable=` directory. It cannot read a node's own journals, so an
actor with durable=True copies its summary to the GCS whenever it starts.
"""

import contextlib

from zray import errors
from zray.actor import remote_durable
from zray.client.core_worker import CoreWorker
from zray.client.kv_table import Table
from zray.journal import durable_directory
from zray.journal.journal import DamagedJournalError, read_journal
from zray.journal.journal_reader import INIT_SUMMARY, JournalContents
from zray.protocol import version
from zray.protocol.specs import DurableSpec

_TABLE = "zray.durable.arguments"
_SINCE = 8
"""The cluster version from which every actor keeps its row in the GCS up to date."""


def publish(runtime: CoreWorker, spec: DurableSpec, summary: bytes) -> None:
    """Copy the summary of an actor with durable=True to the GCS. The actor calls this."""
    if summary and version.in_use() >= _SINCE:
        with contextlib.suppress(errors.GcsError):  # The actor also checks a resume itself.
            Table(runtime, _TABLE).put(spec.identity, summary)


def forget(runtime: CoreWorker, spec: DurableSpec) -> None:
    """Delete the GCS's copy of a summary, because its actor's state is deleted."""
    Table(runtime, _TABLE).delete(spec.identity)


def read(runtime: CoreWorker, spec: DurableSpec) -> bytes:
    """Return the summary of an actor that has a stored state, or b"" if that is unknown."""
    if spec.directory:
        return remote_durable.call_at(spec, _read_from_journal) or b""
    summary = Table(runtime, _TABLE).get(spec.identity)
    return summary if summary and runtime.actors.resolver.is_in_catalog(spec.address) else b""


def _read_from_journal(spec: DurableSpec) -> bytes:
    # The actor reads the journal too, and reports any damage.
    with contextlib.suppress(OSError, DamagedJournalError):
        if durable_directory.find_state(spec) == spec:
            records = read_journal(durable_directory.journal_path_of(spec), kind=INIT_SUMMARY)
            return JournalContents(records).init_summary
    return b""
