"""Mutants of deadlines, timers and batches."""

from __future__ import annotations

from tests.mutants.fault import Fault

_DEADLINES = "tests/cluster/test_deadlines.py -k "
_TIMERS = "tests/cluster/test_timers.py -k "
_BATCHES = "tests/cluster/test_batched_methods.py -k "

TOOLKIT = (
    Fault(
        "mailbox: a reply waits for the checkpoint of a batch that is not full",
        "actors/recovery/journaled_executor.py",
        "and policy.batch_size:",
        "and False:",
        "tests/actors/recovery/test_commits.py -k batch",
    ),
    Fault(
        "retries: a served generator is not retried",
        "actors/embedded/service.py",
        "if use_retry(instance.method(call.target), call, running, error):",
        "if False:",
        "tests/behaviour/test_combinations.py -k retries-served",
    ),
    Fault(
        "deadlines: a worker starts an expired call",
        "actors/methods/mailbox.py",
        "                return Reason.EXPIRED\n",
        "                pass\n",
        _DEADLINES + "caller_is_stopped",
    ),
    Fault(
        "deadlines: a call between journaled actors expires with its parent",
        "zray/actor/handle.py",
        "inherits=inherits)",
        "inherits=True)",
        _DEADLINES + "inherit_nothing",
    ),
    Fault(
        "timers: ticks pile up in a busy actor's mailbox",
        "zray/client/call_timers.py",
        "            if timer.tick in self._session.actors.by_number:\n                return\n",
        "",
        _TIMERS + "queues_one_tick",
    ),
    Fault(
        "timers: a checkpoint leaves out the timers",
        "actors/recovery/checkpointer.py",
        "            timers,\n",
        "",
        _TIMERS + "late_rather_than_never",
    ),
    Fault(
        "batches: the calls of a batch are not deduplicated",
        "actors/recovery/deduplication.py",
        "if any(each.target.idempotency_key for each in members_of(call)):",
        "if False:",
        _BATCHES + "retried_task",
    ),
)
