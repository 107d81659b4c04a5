"""Mutants of actor recovery: the journal, replay, deduplication and replication."""

from __future__ import annotations

from tests.mutants.fault import Fault

_REPEATED = "tests/cluster/test_repeated_calls.py::"
_RECOVERY = "tests/cluster/test_recovery.py::"
_SHARED = "tests/cluster/test_recovery_shared.py::"
_CALLERS = "tests/cluster/test_recovery_callers.py::"
_JOURNAL = "tests/zray/journal/test_journal.py::"
_CRASH = "tests/whitebox/cluster/test_crash_points.py"
_NODES = "tests/multinode/test_recovery.py::"

RECOVERY = (
    Fault(
        "the journal's end is published before the record is written",
        "zray/journal/journal.py",
        "        window[at + _HEADER_BYTES : end] = data\n"
        "        self._end = self.cells[END] = self._base + end\n",
        "        self._end = self.cells[END] = self._base + end\n"
        "        window[at + _HEADER_BYTES : end] = data\n",
        _JOURNAL + "test_a_record_is_complete_before_its_end_is_published",
    ),
    Fault(
        "a journal record with a bad checksum is accepted",
        "zray/journal/journal.py",
        "_crc32(data, record_kind) != checksum",
        "not checksum",
        _JOURNAL + "test_a_corrupt_record_raises",
    ),
    Fault(
        "a partial replica replaces the complete one",
        "zray/journal/journal_files.py",
        "os.open(written, flags",
        "os.open(path, flags",
        _JOURNAL + "test_a_replica_is_updated_part_by_part",
    ),
    Fault(
        "journal compaction loses the callers' sequence numbers",
        "zray/journal/journal.py",
        "for cell in (RUNNING, DONE, SENT, FATAL, FATAL_COUNT):",
        "for cell in (RUNNING, SENT, FATAL, FATAL_COUNT):",
        _JOURNAL + "test_compaction_drops_the_records_before_the_checkpoint",
    ),
    Fault(
        "a call runs without a journal record",
        "actors/recovery/replay/call_log.py",
        "            self.journal.append(journal_reader.CALLS, data)\n",
        "",
        _RECOVERY + "test_an_actor_recovers_its_state_after_its_worker_is_killed[replay]",
    ),
    Fault(
        "the end of a call is not recorded",
        "actors/recovery/journaled_executor.py",
        "        cells[DONE] = completed\n",
        "",
        _RECOVERY + "test_an_actor_recovers_its_state_after_its_worker_is_killed[replay]",
    ),
    Fault(
        "mailbox: a checkpoint lacks the numbers of the calls that have run",
        "actors/methods/mailbox.py",
        "                self.last_numbers[client] = number",
        "                self.last_numbers.setdefault(client, number)",
        _CRASH + "::test_pipelined_calls_run_once_across_a_checkpoint",
    ),
    Fault(
        "replies that wait for the next state count as sent",
        "actors/recovery/reply_log.py",
        "        waits = self.withheld or (",
        "        waits = False or (",
        "tests/actors/recovery/test_reply_log.py",
    ),
    Fault(
        "a duplicate call gets no reply",
        "actors/recovery/reply_log.py",
        "        self.release([self._materialize(reply) for reply in replies], completed)\n",
        "",
        _CRASH + " -k send",
    ),
    Fault(
        "a call that interacted with others is neither journaled nor checkpointed",
        "actors/recovery/journaled_executor.py",
        "        if count != tracker.baseline:\n            self._checkpointer.write()\n",
        "",
        _RECOVERY + "test_replay_does_not_resubmit_the_tasks_of_a_call",
    ),
    Fault(
        "determinants are not journaled",
        "actors/recovery/replay/determinants.py",
        "            self._log.journal.append(journal_reader.VALUE, packb((number, value)))\n",
        "            pass\n",
        _RECOVERY + "test_replay_reproduces_random_numbers_and_clocks",
    ),
    Fault(
        "random generators restart after a checkpoint",
        "actors/recovery/restore.py",
        "self._hook.run()\n        rng_state.load_rng_state(contents.rng_state)",
        "self._hook.run()\n        rng_state.seed_rngs(1)",
        _RECOVERY + "test_replay_reproduces_random_numbers_and_clocks",
    ),
    Fault(
        "arguments in shared memory are released when their call ends",
        "actors/recovery/replay/call_log.py",
        "self.pins.pin_arguments(call.arguments)",
        "pass",
        _RECOVERY + "test_large_arguments_are_available_for_replay",
    ),
    Fault(
        "replay accepts a different outcome",
        "actors/recovery/replay/replayer.py",
        "logged.digest not in (values.digest, values.digest_0_2):",
        "logged.digest == -1:",
        _RECOVERY + "test_replay_detects_an_unrecorded_clock_and_names_the_call",
    ),
    Fault(
        "an output precedes the values that it depends on",
        "actors/recovery/replay/interaction_log.py",
        "self._outgoing.attempts.before_output()",
        "pass",
        _REPEATED + "test_a_second_attempt_sends_the_values_of_the_first",
    ),
    Fault(
        "a repeated call may have other arguments",
        "actors/recovery/attempts.py",
        "earlier_checksum != checksum",
        "False",
        _REPEATED + "test_a_second_attempt_that_sends_something_else_is_an_error",
    ),
    Fault(
        "a timer waits behind a blocked call",
        "zray/session/actor_submitter.py",
        "is_from_timer.get()",
        "False",
        _REPEATED + "test_timers_overtake_a_call_that_waits_for_its_argument",
    ),
    Fault(
        "a call may crash every incarnation",
        "actors/recovery/attempt_log.py",
        "attempts.crashes >= POISON_CRASHES",
        "attempts.crashes >= 1000",
        _RECOVERY + "test_a_call_that_kills_three_incarnations_in_a_row_is_named",
    ),
    Fault(
        "replay keeps no replies",
        "actors/recovery/replay/replayer.py",
        "self._keeps_reply = sequence > cells[SENT]",
        "self._keeps_reply = False",
        _CRASH + " -k send",
    ),
    Fault(
        "other calls overtake the interrupted call",
        "actors/methods/actor_executor.py",
        "context.queue.items.extendleft([each.call] for each in reversed(interrupted))",
        "interrupted.clear()",
        _RECOVERY + "test_a_call_with_visible_side_effects_completes_even_if_its_caller_died",
    ),
    Fault(
        "a retried task's call is not deduplicated",
        "actors/recovery/dedup_table.py",
        "    def find(self, key: IdempotencyKey, method: MethodField) -> FinishedCall | None:\n",
        "    def find(self, key: IdempotencyKey, method: MethodField) -> FinishedCall | None:"
        "\n"
        "        return None\n"
        "\n"
        "    def _find(self, key: IdempotencyKey, method: MethodField) -> FinishedCall | None"
        ":\n",
        _CALLERS + "test_a_retried_task_does_not_repeat_its_actor_calls",
    ),
    Fault(
        "the results of a dead parent's call are released",
        "actors/recovery/deduplication.py",
        "            self._objects.before_result = self._hold_early\n",
        "            pass\n",
        _CALLERS + "test_results_for_a_dead_caller_are_kept_for_its_retry",
    ),
    Fault(
        "an unfinished call counts as deduplicated after a restart",
        "actors/recovery/dedup_table.py",
        "            if call > finished:\n",
        "            if False:\n",
        "tests/actors/recovery/test_dedup_table.py",
    ),
    Fault(
        "a replayed call is missing from the deduplication table",
        "actors/recovery/replay/replayer.py",
        "        deduplicator.record_replayed(call.method, self._last_result, sequence)\n",
        "",
        _CALLERS + "test_many_calls_are_still_deduplicated_after_a_restart",
    ),
    Fault(
        "deduplication entries never expire",
        "actors/recovery/idempotent_calls.py",
        '                self._send_report(route, IdempotencyKey(b"", 0, parents))\n',
        "                pass\n",
        "tests/whitebox/cluster/test_recovery_callers.py::"
        "test_idempotency_keys_of_finished_tasks_are_dropped",
    ),
    Fault(
        "a recoverable actor's references are released with its worker",
        "brokers/handlers/process_death.py",
        "    if not restarting:\n",
        "    if True:\n",
        _CALLERS + "test_the_refs_and_handles_of_an_actor_survive_its_worker",
    ),
    Fault(
        "the calls that a checkpoint awaits are not resubmitted",
        "actors/recovery/restore.py",
        "pending.resubmit(rows, ",
        "pending.resubmit([], ",
        _CALLERS + "test_the_refs_and_handles_of_an_actor_survive_its_worker",
    ),
    Fault(
        "replies leave before the replica is acknowledged",
        "actors/recovery/output_commit.py",
        "        self.waiting.append((call, self._request_id, reply))\n",
        "        self._send(*reply)\n",
        "tests/sim/test_journal_copies.py -k a_reply_waits_until_the_replica",
    ),
    Fault(
        "a restarted actor gets no journal",
        "brokers/handlers/commands.py",
        "        node.cluster.journals.transfer(command.actor, command.executing_node)\n",
        "        pass\n",
        _NODES + "test_an_actor_survives_its_executing_node",
    ),
    Fault(
        "callers fail the started calls of a recoverable actor",
        "brokers/handlers/commands.py",
        "    if actor.is_journaled:\n        return -1\n",
        "    if actor.is_journaled:\n        return None\n",
        _RECOVERY + "test_an_interrupted_call_takes_effect_exactly_once",
    ),
    Fault(
        "a journal outlives its actor",
        "brokers/handlers/commands.py",
        "node.revival.remove_journal(actor)",
        "pass",
        "tests/whitebox/cluster/test_recovery.py::test_a_journal_is_deleted_with_its_actor",
    ),
    Fault(
        "a restart does not wait until the old incarnation is fenced",
        "brokers/actor_manager/manager.py",
        "        if may_run:\n",
        "        if False:\n",
        "tests/brokers/actor_manager/test_manager.py",
    ),
    Fault(
        "a killed actor restarts while its last call still writes the journal",
        "brokers/actor_manager/manager.py",
        "            if actor.is_journaled:\n                self.finishing",
        "            if False:\n                self.finishing",
        "tests/brokers/actor_manager/test_manager.py",
    ),
    Fault(
        "actors that share a worker share one random stream",
        "actors/recovery/context_switch.py",
        "        actor.rng_state.install()\n",
        "        pass\n",
        _SHARED + "test_all_actors_of_a_worker_recover_their_state",
    ),
    Fault(
        "slow calls trigger no checkpoint",
        "actors/recovery/journaled_executor.py",
        "if (is_slow or policy.is_log_full())",
        "if policy.is_log_full()",
        _RECOVERY + "test_a_slow_call_is_not_replayed",
    ),
    Fault(
        "the last outcomes are not compared after a replay",
        "actors/recovery/replay/replayer.py",
        "logged.digest not in (values.digest, values.digest_0_2):",
        "logged.digest != values.digest and sequence + DIGESTS_MAX < cells[DONE]:",
        _RECOVERY + "test_replay_detects_an_unrecorded_clock_and_names_the_call",
    ),
    Fault(
        "replication continues at its old offset in a compacted journal",
        "zray/journal/journal_files.py",
        "is_first = file_id != file\n",
        "is_first = not file\n",
        _JOURNAL + "test_replication_restarts_after_two_compactions",
    ),
    Fault(
        "a task retried in the same worker gets new idempotency keys",
        "actors/recovery/idempotency_keys.py",
        "if parent == self._parent and run is self._run:",
        "if parent == self._parent:",
        "tests/actors/recovery/test_idempotency_keys.py",
    ),
    Fault(
        "an actor that should survive its node is bound to it",
        "brokers/actor_manager/manager.py",
        "not actor.can_change_node or self.is_node_available(journal_node)",
        "True",
        "tests/brokers/actor_manager/test_manager.py -k restarts_remotely_after_node_loss",
    ),
)
