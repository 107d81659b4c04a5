"""Mutants that mismatch, repeat or lose the calls of a retried task."""

from tests.mutants.fault import Fault

RETRIED_CALLS = (
    Fault(
        "retry: a call with other arguments runs",
        "actors/recovery/call_matching.py",
        "if candidates := self._unclaimed.get(callee):",
        "if candidates := None:",
        "tests/actors/recovery/test_dedup_table.py",
    ),
    Fault(
        "retry: an unread refusal lets the task succeed",
        "brokers/scheduling/retries.py",
        "work.is_retry = not runs_once",
        "pass",
        "tests/cluster/test_retried_calls.py -k nobody_reads",
    ),
    Fault(
        "retry: a child finishes without the receipts of its ancestors",
        "actors/recovery/idempotent_calls.py",
        "[*attempt.ancestors, attempt.task_id]",
        "[attempt.task_id]",
        "tests/sim/test_retried_tasks.py -k ancestors",
    ),
    Fault(
        "retry: the values of references do not count",
        "actors/recovery/deduplication.py",
        "of((*parts,))",
        "of(())",
        "tests/cluster/test_retried_calls.py -k replay-result",
    ),
    Fault(
        "retry: a moved call keeps the ids of another's calls",
        "actors/recovery/deduplication.py",
        "if call.method is running.method:",
        "if False:",
        "tests/cluster/test_retried_calls.py -k taken_position",
    ),
    Fault(
        "retry: equal replies are kept apart",
        "actors/recovery/deduplication.py",
        "if equal in kept:",
        "if False:",
        "tests/cluster/test_retried_calls.py -k kept_once",
    ),
    Fault(
        "retry: a task finishes without a receipt",
        "actors/recovery/idempotency_keys.py",
        "if needs_receipt(parent):",
        "if False:",
        "tests/sim/test_retried_tasks.py",
    ),
    Fault(
        "retried calls: a match by the order alone is silent",
        "actors/recovery/deduplication.py",
        "is Verdict.REPEAT and not is_known:",
        "is None:",
        "tests/cluster/test_retried_calls.py -k order_alone",
    ),
)
