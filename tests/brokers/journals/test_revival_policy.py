"""Tests the decisions about the copies of a journal, and the stored form of its record."""

from pathlib import Path
from typing import Any

import pytest

from zray.brokers.journals import revival_policy as policy
from zray.brokers.journals.revival_policy import Creation
from zray.brokers.journals.revival_texts import why_away
from zray.journal.journal_store import JournalStore, pack_manifest, unpack_manifest
from zray.protocol.ids import JOB_VARIABLE, OWNER_VARIABLE
from zray.protocol.journal_records import (
    ENDED,
    LIVE,
    LOST,
    Holder,
    JournalRecord,
    Manifest,
    record_key,
    tombstone_key,
)
from zray.protocol.specs import ActorSpec, DurableSpec, Lifecycle

FORMAT_1 = Path(__file__).with_name("format_1.manifest")
A, B = Holder("a", b"boot", "one:/a"), Holder("b", b"boot", "two:/b")
REBOOTED_A = A._replace(boot_id=b"next")
FIRST, SECOND, THIRD = (bytes([number]) * 16 for number in (1, 2, 3))
DURABLE = DurableSpec("", "shop", "visits", "")


def spec(**fields: Any) -> ActorSpec:
    base = {"name": "visits", "namespace": "shop", "detached": True, "recovery": "state"}
    return ActorSpec(**base | fields)


def record(state: str = LOST, *holders: Holder, **fields: Any) -> JournalRecord:
    rest = (b"class", spec(**fields), Lifecycle(), {"job": "00"})
    return JournalRecord(FIRST, 1, b"", state, holders, *rest)


def test_only_a_member_of_the_in_sync_set_is_usable() -> None:
    assert policy.is_usable(record(LOST, A), A)
    assert not policy.is_usable(record(LOST, A), B)


def test_only_a_durable_copy_is_usable_after_a_reboot() -> None:
    assert policy.is_usable(record(LOST, A, durable=DURABLE), REBOOTED_A)
    assert not policy.is_usable(record(LOST, A), REBOOTED_A)
    unknown = A._replace(boot_id=b"")
    assert not policy.is_usable(record(LOST, unknown), unknown)
    assert "rebooted" in why_away(record(LOST, A), {b"n": REBOOTED_A})


@pytest.mark.parametrize(
    ("earlier", "new", "present", "expected"),
    [
        (None, spec(), [A], Creation.FRESH),
        (record(LIVE), spec(), [A], Creation.FRESH),
        (record(LIVE, A), spec(), [A], Creation.WAIT),
        (record(LOST, A), spec(detached=False), [B], Creation.WAIT),
        (record(LOST, A), spec(), [REBOOTED_A], Creation.FRESH),
        (record(LOST, A, B), spec(), [REBOOTED_A], Creation.WAIT),
        (record(ENDED, A, durable=DURABLE), spec(durable=DURABLE), [B], Creation.RESUME),
        (record(ENDED, A, durable=DURABLE), spec(), [A], Creation.REFUSE),
        (record(ENDED, A, durable=DURABLE), spec(recovery=None), [A], Creation.FRESH),
    ],
)
def test_a_creation_never_replaces_state_that_may_be_usable(
    earlier: JournalRecord | None, new: ActorSpec, present: list[Holder], expected: Creation
) -> None:
    nodes = {holder.directory_id.encode(): holder for holder in present}
    assert policy.on_creation(earlier, new, nodes) is expected


def test_a_copy_is_obsolete_only_if_its_own_catalog_says_so() -> None:
    current = record(LIVE, B)
    copy = Manifest("ours", current)
    later = current._replace(actor=THIRD, previous=SECOND)
    assert not policy.is_obsolete(copy, "ours", current)
    assert policy.is_obsolete(copy, "ours", later)
    assert policy.is_obsolete(copy, "ours", None)
    assert not policy.is_obsolete(copy, "theirs", later)
    assert not policy.is_obsolete(copy, "theirs", None)
    assert policy.is_obsolete(copy, "theirs", later._replace(previous=FIRST))


def test_the_link_of_a_claim_is_kept_until_another_claim_has_won() -> None:
    current = record(LOST, A)
    link = Manifest("ours", current._replace(actor=SECOND, previous=FIRST))
    assert not policy.is_obsolete(link, "ours", current)
    assert policy.is_obsolete(link, "ours", current._replace(actor=THIRD, previous=FIRST))


def test_a_replicated_journal_of_a_cluster_is_never_the_sole_copy() -> None:
    assert not policy.is_sole_copy(Manifest("cluster", record(LIVE, A, survives="node")), A)
    assert policy.is_sole_copy(Manifest("a", record(LIVE, A, survives="node")), A)
    assert policy.is_sole_copy(Manifest("cluster", record(LIVE, A)), A)


def test_an_end_is_final_and_only_durable_state_outlives_it() -> None:
    ended = record(ENDED, A, durable=DURABLE)
    assert record(LIVE, A, durable=DURABLE).updated({"state": ENDED}) == ended
    assert ended.updated({"state": LOST}) == ended
    assert record(LIVE, A).updated({"state": LOST}) == record(LOST, A)
    assert record(LIVE, A).updated({"state": ENDED}) is None
    assert record(LIVE, durable=DURABLE).updated({"state": ENDED}) is None


def test_a_revived_actor_keeps_its_labels_and_variables_but_not_its_node_or_job() -> None:
    where = ["DEFAULT", b"old node", False, {"zone": "a"}, [b"group", 0, False], {}]
    env = {JOB_VARIABLE: "old", OWNER_VARIABLE: "owner", "MODE": "fast"}
    lost = record(LOST, A, where=where, env_vars=env, pins=[FIRST])
    revived, lifecycle = policy.revived_spec(lost, "new")
    assert revived.where == ["DEFAULT", b"", False, {"zone": "a"}]
    assert revived.env_vars == {JOB_VARIABLE: "new", "MODE": "fast"}
    assert (revived.pins, lifecycle.is_revived) == ([], True)


def test_a_manifest_of_format_1_is_read() -> None:
    expected = Manifest("catalog", record(LOST, A, B, durable=DURABLE))
    assert unpack_manifest(FORMAT_1.read_bytes()) == expected
    assert unpack_manifest(pack_manifest(expected)) == expected


def test_a_damaged_manifest_still_retains_its_journal(tmp_path: Path) -> None:
    (tmp_path / f"{FIRST.hex()}.journal.manifest").write_bytes(FORMAT_1.read_bytes()[:-1])
    store = JournalStore(str(tmp_path))
    assert not store.manifests
    assert store.is_retained(FIRST)
    assert JournalStore(str(tmp_path)).holder == store.holder


def test_a_tombstone_has_the_key_under_which_release_0_5_has_stored_it() -> None:
    assert tombstone_key(record_key("shop", "visits")) == b"deleted-journal\x00T\x08"


def test_a_manifest_of_format_2_opens() -> None:
    stored = unpack_manifest(FORMAT_1.with_name("format_2.manifest").read_bytes()).record
    assert (stored.holders, stored.watermark, stored.root, stored.resumed_at) == (
        (A,),
        9,
        SECOND,
        4,
    )
