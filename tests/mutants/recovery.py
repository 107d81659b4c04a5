"""Faults in what brings actors back: journal, replay, answers, copies, the node's part.

Never   has a fault whose place is gone: tests/house/test_mutants.py looks for each.
"""

from __future__ import annotations

from tests.mutants.fault import Fault

_RECOVERY = "tests/cluster/test_recovery.py::"
_SHARED = "tests/cluster/test_recovery_shared.py::"
_CALLERS = "tests/cluster/test_recovery_callers.py::"
_JOURNAL = "tests/zray/store/test_journal.py::"
_CRASH = "tests/whitebox/cluster/test_crash_points.py"
_NODES = "tests/multinode/test_recovery.py::"

RECOVERY = (
    Fault(
        "the end of the journal is told before the record is there",
        "zray/store/journal.py",
        "        window[at + _HEADER_BYTES : end] = data\n"
        "        self._end = self.cells[_END] = self._base + end\n",
        "        self._end = self.cells[_END] = self._base + end\n"
        "        window[at + _HEADER_BYTES : end] = data\n",
        _JOURNAL + "test_a_killed_writer_has_written_every_record_that_it_marked_done",
    ),
    Fault(
        "a damaged record is believed",
        "zray/store/journal.py",
        "_crc32(data, record_kind) != checksum",
        "not checksum",
        _JOURNAL + "test_a_corrupt_record_raises",
    ),
    Fault(
        "half a copy takes the place of the whole one",
        "zray/store/journal.py",
        "partial if is_new_replica else path, flags",
        "path, flags",
        _JOURNAL + "test_a_replica_is_updated_part_by_part",
    ),
    Fault(
        "a journal that was cut forgets how far the calls had come",
        "zray/store/journal.py",
        "for cell in (RUNNING, DONE, SENT, FATAL, FATAL_COUNT):",
        "for cell in (RUNNING, SENT, FATAL, FATAL_COUNT):",
        _JOURNAL + "test_compaction_drops_the_records_before_the_checkpoint",
    ),
    Fault(
        "a call runs without a record",
        "actors/replay/call_log.py",
        "            self.journal.append(journal_reader.CALLS, data)\n",
        "",
        _RECOVERY + "test_an_actor_recovers_its_state_after_its_worker_is_killed[replay]",
    ),
    Fault(
        "nobody notes that a call has ended",
        "actors/replay/journaled_executor.py",
        "        cells[DONE] = completed\n",
        "",
        _RECOVERY + "test_an_actor_recovers_its_state_after_its_worker_is_killed[replay]",
    ),
    Fault(
        "a call that has run behind another one is not known when it comes again",
        "actors/methods/actor_executor.py",
        "            last[client] = call.number\n",
        "",
        _CRASH + "::test_pipelined_calls_run_once_across_a_checkpoint",
    ),
    Fault(
        "replies that wait for the next state are taken for sent",
        "actors/replay/reply_log.py",
        "        waits = self.withheld or (",
        "        waits = False or (",
        _CRASH + " -k start_at1",
    ),
    Fault(
        "a call that comes again is not answered",
        "actors/replay/reply_log.py",
        "        self.release([self._materialize(reply) for reply in replies], completed)\n",
        "",
        _CRASH + " -k send",
    ),
    Fault(
        "no checkpoint follows a call that has dealt with others",
        "actors/replay/journaled_executor.py",
        "        if count != tracker.baseline:\n            self._checkpointer.write()\n",
        "",
        _RECOVERY + "test_replay_does_not_resubmit_the_tasks_of_a_call",
    ),
    Fault(
        "what the system has said is not written down",
        "actors/replay/determinants.py",
        "            self._log.journal.append(journal_reader.VALUE, packb((number, value)))\n",
        "            pass\n",
        _RECOVERY + "test_replay_reproduces_random_numbers_and_clocks",
    ),
    Fault(
        "random numbers begin anew behind a checkpoint",
        "actors/replay/checkpointer.py",
        "            checkpoint.load_rng_state(rng_state)\n",
        "            checkpoint.seed_streams(1)\n",
        _RECOVERY + "test_replay_reproduces_random_numbers_and_clocks",
    ),
    Fault(
        "arguments in shared memory are let go with their call",
        "actors/replay/call_log.py",
        "            self._pins.pin_arguments(call.arguments)\n",
        "            pass\n",
        _RECOVERY + "test_large_arguments_are_available_for_replay",
    ),
    Fault(
        "another outcome than before is taken for the same",
        "actors/replay/replayer.py",
        "if logged.digest != self.digest:",
        "if logged.digest == -1:",
        _RECOVERY + "test_replay_detects_an_unrecorded_clock_and_names_the_call",
    ),
    Fault(
        "a call may kill one life after the other",
        "actors/replay/replayer.py",
        "cells[FATAL_COUNT] >= _POISON_CRASHES",
        "cells[FATAL_COUNT] >= 1000",
        _RECOVERY + "test_a_call_that_kills_three_incarnations_in_a_row_is_named",
    ),
    Fault(
        "what runs once more keeps no replies",
        "actors/replay/replayer.py",
        "            self._keeps_reply = number > cells[SENT]\n",
        "            self._keeps_reply = False\n",
        _CRASH + " -k send",
    ),
    Fault(
        "others may run before the call that was cut off",
        "actors/methods/actor_executor.py",
        "                context.queue.items.appendleft(interrupted)\n",
        "                pass\n",
        _RECOVERY + "test_a_call_with_visible_side_effects_completes_even_if_its_caller_died",
    ),
    Fault(
        "a call that a task repeats is a new one",
        "actors/replay/dedup_table.py",
        "    def find(self, key: IdempotencyKey, method: str | bytes) -> FinishedCall | None:\n",
        "    def find(self, key: IdempotencyKey, method: str | bytes) -> FinishedCall | None:"
        "\n"
        "        return None\n"
        "\n"
        "    def _find(self, key: IdempotencyKey, method: str | bytes) -> FinishedCall | None"
        ":\n",
        _CALLERS + "test_a_retried_task_does_not_repeat_its_actor_calls",
    ),
    Fault(
        "what a dead maker's call has made goes with it",
        "actors/replay/deduplication.py",
        "            self._objects.before_result = self._hold_early\n",
        "            pass\n",
        _CALLERS + "test_results_for_a_dead_caller_are_kept_for_its_retry",
    ),
    Fault(
        "a maker's call is known that had not ended with its life",
        "actors/replay/dedup_table.py",
        "            if call > finished:\n",
        "            if False:\n",
        "tests/actors/replay/test_dedup_table.py",
    ),
    Fault(
        "what came of a call that ran again is not known",
        "actors/replay/replayer.py",
        "        self._deduplicator.record_replayed(call.method, self._last_result, sequence)\n",
        "",
        _CALLERS + "test_many_calls_are_still_deduplicated_after_a_restart",
    ),
    Fault(
        "no maker is ever over",
        "actors/replay/idempotent_calls.py",
        '                self._send_report(route, IdempotencyKey(b"", 0, parents))\n',
        "                pass\n",
        "tests/whitebox/cluster/test_recovery_callers.py::"
        "test_idempotency_keys_of_finished_tasks_are_dropped",
    ),
    Fault(
        "what a maker's state holds goes with its worker",
        "brokers/handlers/process_death.py",
        "    if restarting:\n",
        "    if False:\n",
        _CALLERS + "test_the_refs_and_handles_of_an_actor_survive_its_worker",
    ),
    Fault(
        "what a maker's state awaits is not begun again",
        "actors/replay/checkpointer.py",
        "        resubmitted = self._pins.pending.resubmit(contents.pending_tasks)\n",
        "        resubmitted = self._pins.pending_tasks.resubmit([])\n",
        _CALLERS + "test_the_refs_and_handles_of_an_actor_survive_its_worker",
    ),
    Fault(
        "replies leave before the copy is there",
        "actors/replay/output_commit.py",
        "        self.waiting.append((call, self._request_id, reply))\n",
        "        self._send(*reply)\n",
        _NODES + "test_an_actor_survives_its_executing_node",
    ),
    Fault(
        "the next life begins without its journal",
        "brokers/handlers/commands.py",
        "        node.cluster.journals.transfer(command.actor, command.executing_node)\n",
        "        pass\n",
        _NODES + "test_an_actor_survives_its_executing_node",
    ),
    Fault(
        "callers take calls that had begun for lost",
        "brokers/handlers/commands.py",
        "    if actor.is_journaled:\n        return -1\n",
        "    if actor.is_journaled:\n        return None\n",
        _RECOVERY + "test_an_interrupted_call_takes_effect_exactly_once",
    ),
    Fault(
        "a journal outlives its actor",
        "brokers/handlers/commands.py",
        "remove_journal(node.directory, actor)",
        "pass",
        "tests/whitebox/cluster/test_recovery.py::test_a_journal_is_deleted_with_its_actor",
    ),
    Fault(
        "the next life does not wait until the last one has certainly stopped",
        "brokers/actor_manager/manager.py",
        "        if may_run:\n",
        "        if False:\n",
        "tests/brokers/actor_manager/test_manager.py",
    ),
    Fault(
        "the next life of a killed actor begins while its last call writes the journal",
        "brokers/actor_manager/manager.py",
        "                if actor.is_journaled:\n",
        "                if False:\n",
        "tests/brokers/actor_manager/test_manager.py",
    ),
    Fault(
        "actors that share a worker draw from one stream",
        "actors/replay/context_switch.py",
        "        actor.rng_state.install()\n",
        "        pass\n",
        _SHARED + "test_all_actors_of_a_worker_recover_their_state",
    ),
    Fault(
        "what took long runs again",
        "actors/replay/journaled_executor.py",
        "is_due = log.busy_s > REPLAY_S_MAX or ",
        "is_due = ",
        _RECOVERY + "test_a_slow_call_is_not_replayed",
    ),
    Fault(
        "the last outcomes are not held against those of the next life",
        "actors/replay/replayer.py",
        "if logged.digest != self.digest:",
        "if logged.digest != self.digest and sequence + DIGESTS_MAX < self._cells[DONE]:",
        _RECOVERY + "test_replay_detects_an_unrecorded_clock_and_names_the_call",
    ),
    Fault(
        "a copy goes on in another file of the same journal",
        "zray/store/journal.py",
        "is_first = file_id != file\n",
        "is_first = not file\n",
        _JOURNAL + "test_replication_restarts_after_two_compactions",
    ),
    Fault(
        "a task that runs again in the same worker makes new calls",
        "actors/replay/idempotency_keys.py",
        "if parent == self._parent and run is self._run:",
        "if parent == self._parent:",
        "tests/actors/replay/test_idempotency_keys.py",
    ),
    Fault(
        "who survives its node is bound to it",
        "brokers/actor_manager/manager.py",
        "(\n            not actor.survives_node or self.is_node_available(journal_node)\n        )",
        "True",
        "tests/brokers/actor_manager/test_manager.py -k only_who_survives",
    ),
)
