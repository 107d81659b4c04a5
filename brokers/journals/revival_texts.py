"""The sentences with which errors, the log and `zray-node status` explain a missing actor."""

from zray.protocol.journal_records import ENDED, Holder, JournalRecord
from zray.protocol.runtime_env import other_python_of

from .revival_policy import Present, absent_holders, usable_nodes


def delete_advice(record: JournalRecord) -> str:
    name, namespace = record.spec.name, record.spec.namespace
    return f"`zray-node delete-state {name!r} --namespace {namespace!r}` gives its state up"


def why_away(record: JournalRecord, present: Present) -> str:
    """Return a sentence about an actor that is not running although it has a record."""
    if usable_nodes(record, present):
        if record.state == ENDED:
            return f"{record.label} has ended; creating it with durable=True resumes its state"
        return f"{record.label} is being revived; if this lasts, see `zray-node status`"
    if absent := absent_holders(record, present):
        locations = " or ".join(holder.location for holder in absent)
        return (
            f"{record.label} waits for the node in {locations}, which has the only up-to-date"
            f" journal: start that node, or else {delete_advice(record)}"
        )
    if not record.holders:
        return f"{record.label} was lost with its node before it had started"
    return (
        f"{record.label} is not resumed, because its journal was not synced and its machine has"
        " rebooted, so the journal may lack calls; the file is kept."
        f" durable=True survives a reboot, and {delete_advice(record)}"
    )


def why_foreign(record: JournalRecord) -> str:
    return (
        f"{record.label} has a journal on this node that may be stale, because it belongs to"
        " another cluster, or to this one before its GCS was replaced: start the node in that"
        f" cluster, or else {delete_advice(record)}"
    )


def why_other_python(record: JournalRecord) -> str:
    python = other_python_of(record.job.get("path", ()))
    return (
        f"it was created with Python {python}, and its start has failed, as `zray-node logs` shows."
        f" Remove the cause and restart this node, or else {delete_advice(record)}"
    )


def why_stale(record: JournalRecord, calls: int, salvage_advice: str, holder: Holder) -> str:
    salvage = f"To go on from this copy, {salvage_advice}. "
    return (
        f"the copy in {holder.location} has {calls} of at least {record.watermark} calls, so it"
        " comes from an old disk snapshot. Start a node in a directory with the current copy."
        f" {salvage if record.is_durable else ''}Otherwise {delete_advice(record)}"
    )


def why_ahead(record: JournalRecord, path: str) -> str:
    return (
        f"{record.label} has gone on from an old disk snapshot while this node was away, and {path}"
        " has calls that it lacks. Save that file. To go back to it, zray.kill() the actor, copy"
        " a salvage of it (`zray-node state --salvage`) over the actor's journals, and create the"
        " actor again"
    )


def why_ephemeral(record: JournalRecord) -> str:
    advice = (
        "`zray-node drain` of those nodes hands it on"
        if record.spec.survives_node
        else 'end it with zray.kill(), and create it again with survives="node"'
    )
    return f"{record.label} has its durable state only on ephemeral nodes: {advice}"
