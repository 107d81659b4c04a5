"""Mutants of durable actors, upgrades and keyed actors."""

from __future__ import annotations

from tests.mutants.fault import Fault

_JOURNAL = "tests/zray/journal/test_durable_journal.py::"
_FILES = "tests/property/test_durable_files.py -k "
_EXACT = "tests/cluster/test_recovery_exact.py::"
_CUT = "tests/whitebox/multinode/test_backup_cut.py -k "

DURABLE = (
    Fault(
        "backup: a worker ignores the hold",
        "actors/recovery/output_commit.py",
        "self.hold.wait()",
        "pass",
        _CUT + "abandoned_hold",
    ),
    Fault(
        "backup: a node confirms a hold that has expired",
        "brokers/journals/backup_cut.py",
        "if now >= self._deadlines.get(token, now):",
        "if False:",
        "tests/brokers/journals/test_backup_marks.py -k not_released",
    ),
    Fault(
        "backup: a journal is read beyond its mark",
        "zray/journal/journal_files.py",
        "page = page or read_first_page(descriptor)",
        "page = read_first_page(descriptor)",
        _CUT + "after_its_cut",
    ),
    Fault(
        "backup: an actor from after the cut is awaited for ever",
        "brokers/gcs/restore.py",
        "if omitted is not None:",
        "if False:",
        "tests/brokers/gcs/test_restore.py -k format_4",
    ),
    Fault(
        "backup: a shard drops the rows of a deferred commit",
        "actors/keyed/database.py",
        "return False",
        "return True",
        _CUT + "has_locked",
    ),
    Fault(
        "backup: a restart overwrites the marked generation",
        "zray/journal/lmdb_pages.py",
        "with self.locked(), open(",
        "with open(",
        "tests/zray/journal/test_journal_mark.py -k restarts",
    ),
    Fault(
        "durable: a stale journal resumes",
        "zray/journal/durable_files.py",
        "if (epoch, intact.commit) < (entry.commit_epoch, entry.commit):",
        "if False:",
        _FILES + "damage_gives",
    ),
    Fault(
        "durable: the pages of a key database are trusted",
        "zray/journal/lmdb_pages.py",
        "self.version_of(self.meta_of(version.generation)) != version:",
        "not self.version_of(self.meta_of(version.generation)):",
        _FILES + "damage_gives",
    ),
    Fault(
        "durable: a damaged key database replaces an intact copy",
        "zray/journal/journal_copy.py",
        "pages.checksum.verify()",
        "pass",
        "tests/zray/journal/test_journal_copy.py -k does_not_replace",
    ),
    Fault(
        "durable: a copy gets the pages of a generation that does not follow its own",
        "zray/journal/lmdb_pages.py",
        "if self.version_after(old) == new:",
        "if True:",
        "tests/zray/journal/test_journal_copy.py -k after_each_part",
    ),
    Fault(
        "durable: the manifest counts an unsynced entry",
        "zray/journal/durable_manifest.py",
        "os.fdatasync(self._descriptor)  # The header",
        "# The header",
        _FILES + "any_write",
    ),
    Fault(
        "durable: a migrated database is renamed before its sync",
        "actors/keyed/database.py",
        "os.fsync(file.fileno())",
        "pass",
        _FILES + "migration",
    ),
    Fault(
        "durable: live cells undo a sealed call",
        "zray/journal/durable_journal.py",
        " or live[DONE] < sealed[DONE]:",
        ":",
        _JOURNAL + "test_no_flipped_bit_in_the_live_cells_drops_a_synced_call",
    ),
    Fault(
        "durable: a reply leaves before the sync",
        "actors/recovery/output_commit.py",
        "            each.sync()\n",
        "",
        "tests/faults/test_durable.py::test_a_single_reply_waits_for_the_sync",
    ),
    Fault(
        "durable: each commit overwrites the previous seal",
        "zray/journal/durable_journal.py",
        "_SLOTS[self._sequence % 2]",
        "_SLOTS[0]",
        _JOURNAL + "test_no_power_cut_loses_a_synced_call",
    ),
    Fault(
        "durable: damage is mistaken for a torn tail",
        "zray/journal/durable_journal.py",
        "if cells[END] < live[_SYNCED] or seal.sequence < live[_SYNCED_COMMIT]:",
        "if False:",
        _JOURNAL + "test_damage_to_synced_records_raises_and_changes_nothing",
    ),
    Fault(
        "durable: the page cache is trusted after a failed sync",
        "zray/journal/durable_journal.py",
        "page[_BOOT_BYTES], self._failure = bytes(16), error",
        "self._failure = error",
        _JOURNAL + "test_a_failed_sync_is_final_and_the_next_open_distrusts_the_cache",
    ),
    Fault(
        "durable: other users may write to the directory",
        "zray/journal/durable_directory.py",
        " or status.st_mode & 0o022:",
        ":",
        "tests/cluster/test_durable.py::test_the_directory_is_private_and_no_name_leaves_it",
    ),
    Fault(
        "durable: changed code replays calls",
        "actors/recovery/code_selection.py",
        "if self._has_calls():",
        "if False:",
        "tests/cluster/test_changed_modules.py::test_calls_are_not_replayed_by_changed_code",
    ),
    Fault(
        "durable: an unanswered call to another actor is not sent again",
        "actors/recovery/replay/interaction_log.py",
        "elif route.is_journaled and earlier_id not in self.answered:",
        "elif False:",
        _EXACT + "test_a_call_that_is_not_awaited_runs_once_if_both_actors_die",
    ),
    Fault(
        "durable: a checkpoint keeps the attributes of __zray_start__",
        "actors/recovery/checkpointer.py",
        "codec.encode(instance.value, instance.transient)",
        "codec.encode(instance.value)",
        _EXACT + "test_the_start_hook_runs_in_each_incarnation_and_is_not_saved",
    ),
    Fault(
        "durable: a replay sees the assignments of __zray_start__",
        "actors/recovery/replay/hook_runner.py",
        "if not (names and has_calls) or left_out is None:",
        "if True:",
        "tests/cluster/test_stored_names.py -k start_hook",
    ),
    Fault(
        "durable: the timers of __zray_start__ double",
        "actors/recovery/replay/hook_runner.py",
        "self._timers.cancel(timer)",
        "pass",
        "tests/cluster/test_stored_names.py -k start_hook",
    ),
    Fault(
        "durable: an enum member is stored by its value",
        "zray/serialization/instance_state.py",
        "reduced = enum_members.reduce_member(value)",
        "reduced = kind, (value.value,)",
        "tests/whitebox/cluster/test_durable_model.py",
    ),
    Fault(
        "revival: the new actor gets an empty journal",
        "zray/journal/journal_store.py",
        "os.link(source + suffix, target + suffix)",
        "open(target + suffix, 'x').close()",
        "tests/sim/test_revival.py -k comes_back",
    ),
    Fault(
        "durable: an upgrade is not checkpointed",
        "actors/recovery/restore.py",
        "selection.is_changed and checkpointer.write_optional(may_postpone=False)",
        "selection.is_changed",
        "tests/cluster/test_upgrade.py::test_state_queued_calls_and_handles_carry_over",
    ),
    Fault(
        "keys: a checkpoint counts a waiting call as finished",
        "actors/keyed/shard_store.py",
        "self.executor.open_calls.record_holes()",
        "pass",
        "tests/cluster/test_key_turns.py::"
        "test_waiting_keys_block_no_others_and_keep_their_own_order_through_a_crash",
    ),
    Fault(
        "keys: a call that release 0.2 has begun is repeated in the new form",
        "actors/recovery/idempotent_calls.py",
        "journaled.call_form is not None",
        "False",
        "tests/multinode/test_release_0_2.py -k calls_to_keys",
    ),
    Fault(
        "keys: a call leaves before its sender commits",
        "actors/keyed/turn_hooks.py",
        "        return turn.own_effects().held\n",
        "        return None\n",
        "tests/cluster/test_key_turns.py::"
        "test_state_timers_and_unawaited_calls_commit_together_or_not_at_all",
    ),
    Fault(
        "keys: a call that has sent is not finished in the next run",
        "actors/keyed/turn_hooks.py",
        "executor.open_calls.open(turn)",
        "pass",
        "tests/cluster/test_key_turns.py::"
        "test_an_interrupted_call_finishes_with_the_values_that_it_has_sent",
    ),
    Fault(
        "keys: a deleted key keeps its timers",
        "actors/keyed/activations.py",
        "self._executor.timers.delete_all(key)",
        "pass",
        "tests/cluster/test_key_turns.py::"
        "test_timers_outlive_eviction_and_resume_and_end_with_their_key",
    ),
    Fault(
        "durable: a shard drops changed states without storing them",
        "actors/keyed/shard_store.py",
        "self._database.commit(self._rows, deferrable=self._row_bytes)",
        "self._database.commit({})",
        "tests/cluster/test_keyed_actors.py::"
        "test_instances_that_leave_memory_agree_with_a_dict_through_crashes",
    ),
)
