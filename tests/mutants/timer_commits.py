"""Mutants of the shortcuts of timers, stored references and calls between keys."""

from tests.mutants.fault import Fault

_TESTS = "tests/sim/test_timer_commits.py -k "

TIMER_COMMITS = (
    Fault(
        "timers: each due timer of a single actor has its own commit",
        "actors/recovery/timer_table.py",
        "if may_share and len(timers) > 1:",
        "if False:",
        _TESTS + "due_together",
    ),
    Fault(
        "timers: one failure stops the timers that share its call",
        "actors/recovery/timer_table.py",
        "failures.append(error)",
        "raise",
        _TESTS + "stops_no_other",
    ),
    Fault(
        "timers: a loaded timer is taken to have no row",
        "actors/keyed/timers.py",
        " and (timer.stored_due is not None or not timer.is_loaded)",
        "",
        _TESTS + "leaves_no_row",
    ),
    Fault(
        "stored references: the result of a fired timer stays in each checkpoint",
        "actors/keyed/stored_refs.py",
        "(has_many or ref.id != name)",
        "has_many",
        _TESTS + "into_a_row",
    ),
    Fault(
        "stored references: the lists of an earlier incarnation are not read",
        "actors/keyed/stored_refs.py",
        "self._store.read(REFERENCES + row)",
        "None",
        _TESTS + "into_a_row",
    ),
    Fault(
        "deduplication: the plain entry of a call to a key lacks that key",
        "actors/recovery/dedup_table.py",
        'packb((method, b"", 0, (result,)))',
        "_entry_prefix(name_of(method)) + result",
        "tests/actors/recovery/test_dedup_table.py -k to_a_key",
    ),
    Fault(
        "stored references: a new id counts as a change",
        "actors/keyed/stored_refs.py",
        "if name != current:",
        "if False:",
        _TESTS + "changes_no_row",
    ),
    Fault(
        "stored references: any state of the same length counts as unchanged",
        "actors/keyed/activations.py",
        "names) == key.state",
        "names) is not None",
        _TESTS + "changes_no_row",
    ),
    Fault(
        "stored references: a state's row keeps a timer that has ended",
        "actors/keyed/activations.py",
        "not has_ended_timer and ",
        "",
        _TESTS + "ended_timer",
    ),
    Fault(
        "group commit: a snapshot lacks the unanswered calls",
        "actors/recovery/checkpointer.py",
        "(None, snapshot.tables,",
        "(None, Tables([], [], [], None),",
        _TESTS + "share_a_snapshot",
    ),
)
