"""The conditional writes to the placement group table.

Each function returns a transaction. Every write of a coordinator compares the term, so if two nodes
both believe that they coordinate, only one of them can decide.
"""

from typing import Any

from zray.protocol.ids import GROUP_ID_BYTES, NodeId

from .coordinator import GroupRecord
from .table import RECORD, REMOVAL, SPEC, TERM, GroupSpec, Term, pack_record, spec_key

TABLE = "groups"

Transaction = tuple[list[list[Any]], list[list[Any]]]
"""The comparisons that must hold, and the writes to apply if they do."""


def create_group(spec: GroupSpec) -> Transaction:
    """Create a group, if its name is free."""
    compare = [[TABLE, spec_key(spec.group), "missing", None]]
    writes = [["put", TABLE, spec_key(spec.group), spec.pack()]]
    if spec.name:
        compare.append([TABLE, spec.name_key, "missing", None])
        writes.append(["put", TABLE, spec.name_key, spec.group])
    return compare, writes


def request_removal(group: bytes, reason: str) -> Transaction:
    """Request the removal of a group."""
    compare = [[TABLE, spec_key(group), "exists", None]]
    return compare, [["put", TABLE, REMOVAL + group, reason.encode()]]


def release_name(spec: GroupSpec) -> Transaction:
    """Release the name of a removed group, unless another group has taken it meanwhile."""
    key = spec.name_key
    return [[TABLE, key, "value", spec.group]], [["delete", TABLE, key]]


def start_term(before: Term | None, own: NodeId) -> tuple[Term, Transaction]:
    """Start the term after `before`, unless another node has done so first."""
    term = Term(1 if before is None else before.epoch + 1, own)
    if before is None:
        compare = [[TABLE, TERM, "missing", None]]
    else:
        compare = [[TABLE, TERM, "value", before.pack()]]
    return term, (compare, [["put", TABLE, TERM, term.pack()]])


def save_decision(term: Term, record: GroupRecord) -> Transaction:
    """Save a coordinator's decision, if its term is still current."""
    return _term_is(term), [["put", TABLE, RECORD + record.group, pack_record(record)]]


def delete_group(term: Term, group: bytes) -> Transaction:
    """Delete the rows of a group, if the coordinator's term is still current."""
    assert len(group) == GROUP_ID_BYTES
    return _term_is(term), [["delete", TABLE, kind + group] for kind in (SPEC, RECORD, REMOVAL)]


def _term_is(term: Term) -> list[list[Any]]:
    return [[TABLE, TERM, "value", term.pack()]]
