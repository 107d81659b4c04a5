"""Mutants that mismatch, repeat or lose the calls of a retried task."""

from tests.mutants.fault import Fault

RETRIED_CALLS = (
    Fault(
        "retry: a deferred call never runs",
        "actors/recovery/call_matching.py",
        "if position not in self._redeemed:",
        "if False:",
        "tests/actors/recovery/test_dedup_table.py",
    ),
    Fault(
        "retry: a call gets the reply to other arguments",
        "actors/recovery/call_matching.py",
        "if is_none and may_defer:",
        "if may_defer:",
        "tests/cluster/test_retried_calls.py -k cannot_be_deferred",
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
        "self._warn(call, _BY_ORDER)",
        "pass",
        "tests/cluster/test_retried_calls.py -k order_alone",
    ),
)
