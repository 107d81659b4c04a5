"""The tests of tests/cluster/test_recovery_callers.py that need zray's internals."""

import pytest

import zray
from tests.cluster.test_recovery_callers import ROWS, Log, Relay, add_and_die, die_once
from tests.waiting import wait_until
from zray.journal import journal_reader
from zray.journal.journal import Journal

pytestmark = pytest.mark.node(num_cpus=3)


def count_known(_log):
    """Return the number of parent tasks in the actor's deduplication table."""
    import gc

    from zray.actors.recovery.dedup_table import DedupTable

    return next(len(each.parents) for each in gc.get_objects() if type(each) is DedupTable)


@pytest.mark.slow
def test_idempotency_keys_of_finished_tasks_are_dropped(node):
    @zray.remote
    def add(log, row):
        return zray.get(log.add.remote(row)), zray.get(log.__ray_call__.remote(count_known))

    log = Log.remote()
    found = zray.get([add.remote(log, row) for row in range(300)], timeout=30)
    assert max(known for _row, known in found) > 0
    wait_until(lambda: zray.get(log.__ray_call__.remote(count_known), timeout=20) == 0)


def die_writing(_log, kind, *, is_written, path):
    """Make this worker die once, when it writes a journal record of this kind."""
    append = Journal.append

    def write(journal, found, data):
        if found == kind and not is_written:
            die_once(path)
        begin = append(journal, found, data)
        if found == kind:
            die_once(path)
        return begin

    Journal.append = write


POINTS = [
    *(
        ("replay", journal_reader.CALLS),
        ("replay", journal_reader.CANCELLED),
        ("replay", journal_reader.CHECKPOINT),
    ),
    *(
        ("replay", journal_reader.DEDUP_UPDATE),
        ("state", journal_reader.CHECKPOINT),
        ("state", journal_reader.DEDUP_UPDATE),
    ),
]


@pytest.mark.slow
@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize(("recovery", "kind"), POINTS)
def test_a_crash_at_any_journal_record_repeats_no_call(node, tmp_path, recovery, kind, is_written):
    interval = {"checkpoint_every": 3} if kind == journal_reader.CHECKPOINT else {}
    options = interval if recovery == "replay" else {}
    log, died = Log.options(recovery=recovery, **options).remote(), tmp_path / "log died"
    dies = log.__ray_call__.remote(die_writing, kind, is_written=is_written, path=str(died))
    zray.get(dies, timeout=20)
    found = add_and_die.remote(log, str(tmp_path / "task died"), "task")
    assert zray.get(found, timeout=30) == [0, 1, 2, 4, 5, 6]
    wait_until(died.exists)
    assert zray.get(log.all.remote(), timeout=20) == ROWS


@pytest.mark.slow
@pytest.mark.parametrize("is_written", [False, True])
@pytest.mark.parametrize(
    ("recovery", "kind"),
    [
        *(("replay", kind) for kind in ("CALLS", "SENDING", "INTERACTION")),
        *(("state", kind) for kind in ("SENDING", "CHECKPOINT")),
    ],
)
def test_a_crash_at_any_record_of_the_callers_journal_repeats_no_call(
    node, tmp_path, recovery, kind, is_written
):
    kind, relay = getattr(journal_reader, kind), Relay.options(recovery=recovery).remote()
    log, died = Log.remote(), tmp_path / "relay died"
    dies = relay.__ray_call__.remote(die_writing, kind, is_written=is_written, path=str(died))
    zray.get(dies, timeout=20)
    found = relay.add.remote(log, str(tmp_path / "died in the call"))
    assert zray.get(found, timeout=30) == [0, 1, 2, 4, 5, 6]
    wait_until(died.exists)
    assert zray.get(log.all.remote(), timeout=20) == ROWS


@pytest.mark.parametrize("is_written", [False, True])
def test_a_crash_while_an_answer_is_journaled_repeats_no_call(node, tmp_path, is_written):
    """Relay.add() ends with a checkpoint instead of this record, because one of its calls fails."""
    log, relay, died = Log.remote(), Relay.remote(), tmp_path / "relay died"
    kind = journal_reader.ANSWERED
    zray.get(relay.__ray_call__.remote(die_writing, kind, is_written=is_written, path=str(died)))
    for number, row in enumerate("abc"):
        added = relay.__ray_call__.remote(lambda _relay, row=row: zray.get(log.add.remote(row)))
        assert zray.get(added, timeout=30) == number
    assert died.exists()
    assert zray.get(log.all.remote(), timeout=20) == ["a", "b", "c"]
