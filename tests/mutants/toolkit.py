"""Mutants of deadlines, timers, batches and deadlock warnings."""

from tests.mutants.fault import Fault

_DEADLINES = "tests/cluster/test_deadlines.py -k "
_TIMERS = "tests/cluster/test_timers.py -k "
_BATCHES = "tests/cluster/test_batched_methods.py -k "
_WARNINGS = "tests/whitebox/multinode/test_deadlock_warnings.py -k "

TOOLKIT = (
    Fault(
        "stall warnings: each actor of a cycle warns",
        "brokers/state_api/stall_warnings.py",
        "if self._shown.keys().isdisjoint(subjects):",
        "if True:",
        _WARNINGS + "two_nodes",
    ),
    Fault(
        "stall warnings: one stuck thread counts for all",
        "brokers/state_api/wait_graph.py",
        "if any(map(stuck.isdisjoint,",
        "if all(map(stuck.isdisjoint,",
        _WARNINGS + "free_a_slot",
    ),
    Fault(
        "stall warnings: a timer that sets the event is ignored",
        "actors/telemetry/signals.py",
        "None if self._is_reached_by_others(siblings, callbacks) else call",
        "call",
        _WARNINGS + "long_method",
    ),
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
        "if now >= request.due_at:",
        "if False:",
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
        "            tables.timers,\n",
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
