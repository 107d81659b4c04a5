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
        "        window[at + _HEAD_BYTES : end] = data\n"
        "        self._end = self.cells[_END] = self._base + end\n",
        "        self._end = self.cells[_END] = self._base + end\n"
        "        window[at + _HEAD_BYTES : end] = data\n",
        _JOURNAL + "test_who_is_killed_has_written_all_that_it_said",
    ),
    Fault(
        "a damaged record is believed",
        "zray/store/journal.py",
        "_crc32(data, found) != checksum",
        "not checksum",
        _JOURNAL + "test_a_damaged_record_is_no_record",
    ),
    Fault(
        "half a copy takes the place of the whole one",
        "zray/store/journal.py",
        "partial if is_anew else path, flags",
        "path, flags",
        _JOURNAL + "test_a_copy_follows_part_by_part",
    ),
    Fault(
        "a journal that was cut forgets how far the calls had come",
        "zray/store/journal.py",
        "for cell in (RUNNING, DONE, SENT, FATAL, FATAL_LIVES):",
        "for cell in (RUNNING, SENT, FATAL, FATAL_LIVES):",
        _JOURNAL + "test_what_no_reader_needs_is_cut_off",
    ),
    Fault(
        "a call runs without a record",
        "actors/replay/call_log.py",
        "            self.journal.append(journal_reader.CALLS, data)\n",
        "",
        _RECOVERY + "test_an_actor_whose_worker_was_killed_is_as_it_was[replay]",
    ),
    Fault(
        "nobody notes that a call has ended",
        "actors/replay/journaled_executor.py",
        "        cells[DONE] = completed\n",
        "",
        _RECOVERY + "test_an_actor_whose_worker_was_killed_is_as_it_was[replay]",
    ),
    Fault(
        "a call that has run behind another one is not known when it comes again",
        "actors/methods/actor_executor.py",
        "            last[client] = call.number\n",
        "",
        _CRASH + "::test_calls_behind_each_other_run_once_where_a_checkpoint_lies_between",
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
        _RECOVERY + "test_what_a_call_has_begun_elsewhere_is_not_begun_again",
    ),
    Fault(
        "what the system has said is not written down",
        "actors/replay/determinants.py",
        "            self._log.journal.append(journal_reader.VALUE, packb((number, value)))\n",
        "            pass\n",
        _RECOVERY + "test_chance_and_clocks_say_the_same_again",
    ),
    Fault(
        "random numbers begin anew behind a checkpoint",
        "actors/replay/checkpointer.py",
        "            checkpoint.set_streams(streams)\n",
        "            checkpoint.seed_streams(1)\n",
        _RECOVERY + "test_chance_and_clocks_say_the_same_again",
    ),
    Fault(
        "arguments in shared memory are let go with their call",
        "actors/replay/call_log.py",
        "            self._pins.pin_arguments(call.arguments)\n",
        "            pass\n",
        _RECOVERY + "test_large_arguments_are_there_for_the_next_life",
    ),
    Fault(
        "another outcome than before is taken for the same",
        "actors/replay/replayer.py",
        "if past.digest != self.digest:",
        "if past.digest == -1:",
        _RECOVERY + "test_a_class_that_reads_another_clock_is_caught_and_the_call_named",
    ),
    Fault(
        "a call may kill one life after the other",
        "actors/replay/replayer.py",
        "cells[FATAL_LIVES] >= _POISON_LIVES",
        "cells[FATAL_LIVES] >= 1000",
        _RECOVERY + "test_a_call_that_kills_three_lives_in_a_row_is_named",
    ),
    Fault(
        "what runs once more keeps no replies",
        "actors/replay/replayer.py",
        "            self._is_wanted = number > cells[SENT]\n",
        "            self._is_wanted = False\n",
        _CRASH + " -k send",
    ),
    Fault(
        "others may run before the call that was cut off",
        "actors/methods/actor_executor.py",
        "                workplace.queue.items.appendleft(interrupted)\n",
        "                pass\n",
        _RECOVERY + "test_what_others_have_heard_of_half_way_is_done_though_the_caller_is_dead",
    ),
    Fault(
        "a call that a task repeats is a new one",
        "actors/replay/dedup_table.py",
        "    def find(self, mark: Mark, method: str | bytes) -> KnownCall | None:\n",
        "    def find(self, mark: Mark, method: str | bytes) -> KnownCall | None:\n"
        "        return None\n\n"
        "    def _find(self, mark: Mark, method: str | bytes) -> KnownCall | None:\n",
        _CALLERS + "test_what_a_task_repeats_does_not_run_twice",
    ),
    Fault(
        "what a dead maker's call has made goes with it",
        "actors/replay/deduplication.py",
        "            self._objects.before_result = self._hold_early\n",
        "            pass\n",
        _CALLERS + "test_what_runs_for_a_dead_caller_is_kept_for_the_next",
    ),
    Fault(
        "a maker's call is known that had not ended with its life",
        "actors/replay/dedup_table.py",
        "            if call > ended:\n",
        "            if False:\n",
        "tests/actors/replay/test_dedup_table.py",
    ),
    Fault(
        "what came of a call that ran again is not known",
        "actors/replay/replayer.py",
        "        self._repeats.runs_again(call.method, self._last_found, version)\n",
        "",
        _CALLERS + "test_many_calls_are_known_in_the_next_life_too",
    ),
    Fault(
        "no maker is ever over",
        "actors/replay/idempotent_calls.py",
        '                self._tell(route, Mark(b"", 0, makers))\n',
        "                pass\n",
        "tests/whitebox/cluster/test_recovery_callers.py::"
        "test_calls_of_tasks_that_are_over_are_forgotten",
    ),
    Fault(
        "what a maker's state holds goes with its worker",
        "brokers/handlers/process_death.py",
        "    if heirs:\n",
        "    if False:\n",
        _CALLERS + "test_what_an_actor_refers_to_survives_its_worker",
    ),
    Fault(
        "what a maker's state awaits is not begun again",
        "actors/replay/checkpointer.py",
        "        resubmitted = self._pins.unfinished.begin_again(contents.unfinished)\n",
        "        resubmitted = self._pins.unfinished.begin_again([])\n",
        _CALLERS + "test_what_an_actor_refers_to_survives_its_worker",
    ),
    Fault(
        "replies leave before the copy is there",
        "actors/replay/output_commit.py",
        "        self.waiting.append((call, self._question, reply))\n",
        "        self._send(*reply)\n",
        _NODES + "test_an_actor_survives_the_node_it_lived_on",
    ),
    Fault(
        "the next life begins without its journal",
        "brokers/handlers/commands.py",
        "        node.cluster.journals.give(command.actor, command.host)\n",
        "        pass\n",
        _NODES + "test_an_actor_survives_the_node_it_lived_on",
    ),
    Fault(
        "callers take calls that had begun for lost",
        "brokers/handlers/commands.py",
        "    if actor.is_journaled:\n        return -1\n",
        "    if actor.is_journaled:\n        return None\n",
        _RECOVERY + "test_a_call_that_was_cut_off_runs_once_to_its_end",
    ),
    Fault(
        "a journal outlives its actor",
        "brokers/handlers/commands.py",
        "remove_journal(node.directory, actor)",
        "pass",
        "tests/whitebox/cluster/test_recovery.py::test_a_journal_ends_with_its_actor",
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
        "        speaker.chance.bring()\n",
        "        pass\n",
        _SHARED + "test_all_actors_of_a_worker_come_back_as_they_were",
    ),
    Fault(
        "what took long runs again",
        "actors/replay/journaled_executor.py",
        "is_due = log.busy_s > REPLAY_S_MAX or ",
        "is_due = ",
        _RECOVERY + "test_what_took_long_does_not_run_again",
    ),
    Fault(
        "the last outcomes are not held against those of the next life",
        "actors/replay/replayer.py",
        "if past.digest != self.digest:",
        "if past.digest != self.digest and version + DIGESTS_MAX < self._cells[DONE]:",
        _RECOVERY + "test_a_class_that_reads_another_clock_is_caught_and_the_call_named",
    ),
    Fault(
        "a copy goes on in another file of the same journal",
        "zray/store/journal.py",
        "is_first = now != file\n",
        "is_first = not file\n",
        _JOURNAL + "test_a_copy_of_a_file_that_was_cut_twice_begins_anew",
    ),
    Fault(
        "a task that runs again in the same worker makes new calls",
        "actors/replay/idempotency_keys.py",
        "if maker == self._maker and run is self._run:",
        "if maker == self._maker:",
        "tests/actors/replay/test_idempotency_keys.py",
    ),
    Fault(
        "who survives its node is bound to it",
        "brokers/actor_manager/manager.py",
        "(not actor.survives_node or self.is_there(left_at))",
        "True",
        "tests/brokers/actor_manager/test_manager.py -k only_who_survives",
    ),
)
