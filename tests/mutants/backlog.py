"""Mutants of the ledger, of due timers and of compaction."""

from tests.mutants.fault import Fault

_LEDGER = "tests/sim/test_ledger.py"
_COPY = "tests/zray/journal/test_journal_copy.py -k compact"
_BACKLOG = "tests/whitebox/test_backlog.py -k "

BACKLOG = (
    Fault(
        "backlog: a checkpoint repeats the ledger",
        "actors/recovery/checkpointer.py",
        "is_complete or version.in_use() < CHANGES_SINCE",
        "True",
        _BACKLOG + "unanswered_calls-key",
    ),
    Fault(
        "backlog: a cluster of version 6 gets changes",
        "actors/recovery/checkpointer.py",
        " or version.in_use() < CHANGES_SINCE",
        "",
        _LEDGER + " -k version_6",
    ),
    Fault(
        "backlog: the journal's new start has only changes",
        "actors/recovery/checkpointer.py",
        "self._tables(is_complete=moves_start)",
        "self._tables(is_complete=False)",
        _LEDGER,
    ),
    Fault(
        "backlog: a removed row stays",
        "zray/journal/journal_reader.py",
        "in checkpoint.removed or ():",
        "in ():",
        _LEDGER,
    ),
    Fault(
        "backlog: a result is not protected when it arrives",
        "actors/recovery/ledger.py",
        "                self._unprotected[key] = None\n",
        "",
        _LEDGER,
    ),
    Fault(
        "backlog: a dropped task keeps its row",
        "actors/recovery/ledger.py",
        "if source_of(key) in self._unresolved:",
        "if False:",
        _LEDGER + " -k only_while",
    ),
    Fault(
        "backlog: a restart sends calls before their arguments",
        "actors/recovery/pending_refs.py",
        "key=lambda row: number_of(row.result), reverse=True",
        "key=lambda row: number_of(row.result)",
        _LEDGER,
    ),
    Fault(
        "backlog: a restart lacks the references of a shard",
        "actors/recovery/restore.py",
        "restore_references(instance.value, checkpoint.references)",
        "pass",
        _LEDGER + " -k key",
    ),
    Fault(
        "backlog: a moved result keeps the mapping of a restart",
        "actors/keyed/stored_refs.py",
        "references.recreated.update(mapped)",
        "references.recreated.update(mapped | earlier)",
        "tests/cluster/test_stored_backlog.py",
    ),
    Fault(
        "backlog: a fired timer keeps its row",
        "actors/recovery/timer_table.py",
        "        self._changed[timer_id] = None\n        if timer.period_s",
        "        if timer.period_s",
        _LEDGER + " -k timers",
    ),
    Fault(
        "backlog: an idle sender scans its unanswered calls",
        "actors/recovery/sweep.py",
        "if self._credit < entries:",
        "if False:",
        _BACKLOG + "unanswered_calls-state",
    ),
    Fault(
        "backlog: live calls queue behind ticks",
        "actors/keyed/run_queue.py",
        "self.timed if self.is_tick(call) else self.ready",
        "self.ready",
        "tests/sim/test_due_timers.py",
    ),
    Fault(
        "backlog: live calls starve the timers",
        "actors/keyed/run_queue.py",
        "is_due = self._timers_owed_s > 0",
        "is_due = False",
        "tests/sim/test_due_timers.py",
    ),
    Fault(
        "backlog: waiting ticks stop the timers",
        "actors/keyed/tick_window.py",
        "self._stalled_polls += is_poll",
        "pass",
        "tests/actors/keyed/test_tick_window.py",
    ),
    Fault(
        "backlog: an overtaken call waits for its turn",
        "actors/worker_loop.py",
        "self.dispatcher.answer_overtaken(deliveries)",
        "pass",
        "tests/sim/test_due_timers.py -k overtakes",
    ),
    Fault(
        "backlog: a call without a turn overtakes its key's calls",
        "actors/keyed/fences.py",
        "and fences[0].after in self._unfinished",
        "and False",
        "tests/cluster/test_hot_keys.py -k without_a_turn",
    ),
    Fault(
        "backlog: a watch sees an earlier end",
        "actors/keyed/shard_executor.py",
        "self._early_watches.add(identity)",
        "pass",
        "tests/cluster/test_hot_keys.py -k a_watch",
    ),
    Fault(
        "backlog: a stage reserves CPUs beside a long task",
        "brokers/scheduling/fair_share.py",
        "if not is_due:",
        "if False:",
        "tests/brokers/scheduling/test_queues.py -k wide",
    ),
    Fault(
        "backlog: a compacted file is renamed before it is synced",
        "actors/keyed/database.py",
        "rows, sync=self._is_durable, replaces",
        "rows, sync=False, replaces",
        "tests/property/test_durable_files.py -k compaction",
    ),
    Fault(
        "backlog: a compacted file does not name its predecessor",
        "actors/keyed/database.py",
        "pages.write_succession(replaces, version)",
        "pass",
        _COPY,
    ),
    Fault(
        "backlog: a copy mixes the pages of two files",
        "zray/journal/journal_copy.py",
        "database.succession() != pages.succession",
        "False",
        _COPY,
    ),
)
