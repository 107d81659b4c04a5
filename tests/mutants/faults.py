"""The list of all mutants, beginning with those of the GCS's storage and state machine."""

from tests.mutants.addresses import ADDRESSES
from tests.mutants.backlog import BACKLOG
from tests.mutants.blocking import BLOCKING
from tests.mutants.callers import CALLERS
from tests.mutants.commits import COMMITS
from tests.mutants.direct_links import DIRECT_LINKS
from tests.mutants.driver_links import DRIVER_LINKS
from tests.mutants.durable import DURABLE
from tests.mutants.failover import HOMES
from tests.mutants.fairness import FAIRNESS
from tests.mutants.fast_paths import SHORT_WAYS
from tests.mutants.fault import Fault
from tests.mutants.fingerprints import FINGERPRINTS
from tests.mutants.first_hour import FIRST_HOUR
from tests.mutants.journal_safety import JOURNAL_SAFETY
from tests.mutants.lookups import LOOKUPS
from tests.mutants.months import MONTHS
from tests.mutants.overload import OVERLOAD
from tests.mutants.plain_python import PLAIN_PYTHON
from tests.mutants.raft import VOTERS
from tests.mutants.recovery import RECOVERY
from tests.mutants.retention import RETENTION
from tests.mutants.retried_calls import RETRIED_CALLS
from tests.mutants.sharing import SHARING
from tests.mutants.simulated import SIMULATED
from tests.mutants.steps import STEPS
from tests.mutants.stops import STOPS
from tests.mutants.stored_backlog import STORED_BACKLOG
from tests.mutants.stored_items import STORED_ITEMS
from tests.mutants.submission import SUBMISSION
from tests.mutants.timer_commits import TIMER_COMMITS
from tests.mutants.toolkit import TOOLKIT
from tests.mutants.transfers import TRANSFERS
from tests.mutants.values import VALUES
from tests.mutants.versions import VERSIONS

_LOG = "tests/brokers/storage/test_wal.py::"
_POWER = "tests/brokers/storage/test_wal_power_loss.py"
_CONSENSUS = "tests/brokers/raft/test_raft.py::"

FAULTS = (
    Fault(
        "a write is acknowledged before it is synced",
        "brokers/storage/wal.py",
        "            self._directory.sync(file.name)\n",
        "            pass\n",
        _POWER,
    ),
    Fault(
        "the log accepts appends after a failed sync",
        "brokers/storage/wal.py",
        "            self.has_failed = True\n",
        "",
        _LOG + "test_the_log_rejects_appends_after_a_failed_sync",
    ),
    Fault(
        "the last entry of a killed process is assumed to be synced",
        "brokers/storage/wal.py",
        "            self._resync_tail(files, records[-1], after)\n",
        "",
        _POWER,
    ),
    Fault(
        "log compaction drops entries that the tables lack",
        "brokers/storage/wal.py",
        " or last > index:\n",
        ":\n",
        _LOG + "test_compaction_keeps_every_entry_after_its_index",
    ),
    Fault(
        "a damaged entry is mistaken for a torn tail",
        "brokers/storage/wal_records.py",
        "    if run and run[0].previous_index > after:\n",
        "    if False:\n",
        _LOG + "test_a_damaged_entry_before_a_valid_one_is_reported",
    ),
    Fault(
        "the checksum chain between entries is not verified",
        "brokers/storage/wal_records.py",
        "return record.previous_index == last.index and record.previous_checksum == last.checksum",
        "return record.previous_index == last.index",
        _LOG + "test_a_broken_checksum_chain_counts_as_damage",
    ),
    Fault(
        "recovery does not search for valid entries after a damaged one",
        "brokers/storage/wal_records.py",
        "            offset = data.find(salt, offset + 1)\n",
        "            break\n",
        _LOG + "test_a_damaged_entry_before_a_valid_one_is_reported",
    ),
    Fault(
        "log bytes inside a stored value are parsed as entries",
        "brokers/storage/wal_records.py",
        "if record is not None and (not records or _is_later(record, records)):",
        "if record is not None:",
        _POWER,
    ),
    Fault(
        "the tables do not record the last applied index",
        "brokers/storage/lmdb_store.py",
        "                    if index is not None:\n",
        "                    if False:\n",
        _LOG + "test_a_killed_store_recovers_its_data_and_watch_history",
    ),
    Fault(
        "reads prefer the tables to newer unflushed changes",
        "brokers/storage/wal_store.py",
        "        active, flushing = self._memtables()\n"
        "        change = active.find(table, key) or flushing.find(table, key)\n"
        "        if change is not None:\n"
        "            return change.entry()\n"
        "        return self._read(lambda: self._tables.get(table, key))\n",
        "        stored = self._read(lambda: self._tables.get(table, key))\n"
        "        active, flushing = self._memtables()\n"
        "        change = active.find(table, key) or flushing.find(table, key)\n"
        "        if change is not None:\n"
        "            return change.entry()\n"
        "        return stored\n",
        _LOG + "test_a_concurrent_checkpoint_hides_no_change_from_readers",
    ),
    Fault(
        "a checkpoint drops changes from memory before they are stored",
        "brokers/storage/wal_store.py",
        "            memtable = self._flushing\n",
        "            memtable, self._flushing = self._flushing, _Memtable()\n",
        _LOG + "test_all_data_is_readable_during_a_checkpoint",
    ),
    Fault(
        "a failed checkpoint loses its changes",
        "brokers/storage/wal_store.py",
        "            if not self._flushing.index:\n",
        "            if True:\n",
        _POWER,
    ),
    Fault(
        "the watch history is lost at a restart",
        "brokers/storage/wal_store.py",
        "        for changes in checkpointed:\n            self._history.extend(changes)\n",
        "        self._history = History(self._revision, history_len_max, history_bytes_max)\n",
        _LOG + "test_a_killed_store_recovers_its_data_and_watch_history",
    ),
    Fault(
        "an older release is not locked out of a newer directory",
        "brokers/storage/lmdb_env.py",
        "WAL_DIRECTORY = _UNSYNCED\n",
        'WAL_DIRECTORY = "log"\n',
        _LOG + "test_a_release_without_a_wal_opens_the_store_only_after_a_clean_stop",
    ),
    Fault(
        "a disk error is cached as a command's result",
        "brokers/gcs/state_machine.py",
        "        except GcsUnavailableError, DamagedError:\n",
        "        except ZeroDivisionError:\n",
        "tests/brokers/gcs/test_batches.py",
    ),
    Fault(
        "the unprocessed rest of a batch is dropped",
        "brokers/gcs/state_machine.py",
        "        self.result.deferred += self._deferred\n",
        "",
        "tests/brokers/gcs/test_batches.py",
    ),
    Fault(
        "a voter forgets its vote at a restart",
        "brokers/raft/raft.py",
        "        hard_state = HardState(self.term, self._voted_for) if self._is_hard_state_di"
        "rty else None\n",
        "        hard_state = HardState(self.term) if self._is_hard_state_dirty else None\n",
        _CONSENSUS + "test_a_vote_is_persisted_before_it_is_granted",
    ),
    Fault(
        "a voter votes twice in one term",
        "brokers/raft/raft.py",
        'return term == self.term and self._voted_for in (b"", sender) and',
        "return term == self.term and",
        _CONSENSUS + "test_a_voter_grants_one_vote_per_term",
    ),
    Fault(
        "a follower acknowledges an entry before it is synced",
        "brokers/raft/raft.py",
        "self._send_after_sync(sender, AppendEntriesResponse(True, ",
        "self._send(sender, AppendEntriesResponse(True, ",
        _CONSENSUS + "test_an_entry_is_persisted_before_it_is_acknowledged",
    ),
    Fault(
        "a follower truncates matching entries",
        "brokers/raft/raft.py",
        "            if term == entry.term:\n                continue\n",
        "",
        _CONSENSUS + "test_matching_entries_are_never_truncated",
    ),
    Fault(
        "an entry of an earlier term is committed by counting replicas",
        "brokers/raft/raft.py",
        "if index > self.commit_index and self._log.term_at(index) == self.term:",
        "if index > self.commit_index:",
        _CONSENSUS + "test_an_entry_of_an_earlier_term_commits_only_with_one_of_the_current_term",
    ),
    Fault(
        "a follower commits beyond the verified prefix",
        "brokers/raft/raft.py",
        "self.commit_index = max(self.commit_index, min(rpc.commit_index, match_index))",
        "self.commit_index = max(self.commit_index, min(rpc.commit_index, log.last_index))",
        _CONSENSUS + "test_a_follower_commits_only_entries_that_it_has_matched",
    ),
    Fault(
        "a candidate with a shorter log gets votes",
        "brokers/raft/raft.py",
        "granted = can_vote and (last_log_term, last_log_index) >= (\n"
        "            self._log.last_term,\n"
        "            self._log.last_index,\n"
        "        )",
        "granted = can_vote",
        _CONSENSUS + "test_a_candidate_with_an_outdated_log_gets_no_vote",
    ),
    Fault(
        "votes are granted while a leader is active",
        "brokers/raft/raft.py",
        "        if has_live_leader and not force:\n",
        "        if False:\n",
        _CONSENSUS + "test_a_follower_with_a_live_leader_grants_no_vote",
    ),
    Fault(
        "a leader without a quorum does not step down",
        "brokers/raft/raft.py",
        "if is_removed or quorum_value(response_times) < now - 2 * ELECTION_TIMEOUT_S:",
        "if is_removed:",
        _CONSENSUS + "test_a_leader_without_a_quorum_steps_down",
    ),
    Fault(
        "one entry adds two voters",
        "brokers/gcs/state_machine.py",
        "        if self._changes_config:\n            return True",
        "        if False:\n            return True",
        "tests/brokers/gcs/test_raft_node.py::test_each_entry_adds_or_removes_at_most_one_voter",
    ),
    Fault(
        "a learner counts towards the quorum",
        "brokers/raft/configuration.py",
        "return frozenset(member.voter_id for member in self.members if member.is_voter)",
        "return frozenset(member.voter_id for member in self.members)",
        "tests/brokers/gcs/test_raft_node.py::"
        "test_a_second_voter_stays_a_learner_until_a_third_joins",
    ),
    Fault(
        "a deposed leader answers heartbeats",
        "brokers/gcs/raft_node.py",
        "        if batch.read_round and not raft.is_read_confirmed(batch.read_round):\n"
        "            return\n",
        "",
        "tests/brokers/gcs/test_raft_node.py::test_a_partitioned_leader_renews_no_lease",
    ),
    Fault(
        "one leader object serves two terms",
        "brokers/gcs/raft_node.py",
        "not (may_serve and self._leader_term == raft.term)",
        "not may_serve",
        "tests/brokers/gcs/test_raft_node.py::test_each_term_gets_a_new_replica",
    ),
    Fault(
        "a stale snapshot rolls back acknowledged writes",
        "brokers/gcs/raft_node.py",
        "is_needed = is_behind or not raft.is_initialized",
        "is_needed = True",
        "tests/brokers/gcs/test_raft_node.py::test_a_late_snapshot_rolls_nothing_back",
    ),
    Fault(
        "a session accepts replies from an old leader",
        "brokers/gcs_client/session.py",
        "        if term < self._term:\n            return",
        "        if False:\n            return",
        "tests/brokers/gcs/test_leader.py::"
        "test_a_session_ignores_late_messages_from_an_earlier_gcs_incarnation",
    ),
    Fault(
        "compaction deletes the only record of the last vote",
        "brokers/storage/wal.py",
        "if hard_state is None and file.offset == FILE_HEADER_BYTES and self.hard_state.term:",
        "if False:",
        _LOG + "test_overwritten_entries_and_the_last_vote_are_recovered",
    ),
    *RECOVERY,
    *DIRECT_LINKS,
    *DRIVER_LINKS,
    *DURABLE,
    *HOMES,
    *VOTERS,
    *SHORT_WAYS,
    *SIMULATED,
    *STORED_BACKLOG,
    *STORED_ITEMS,
    *SUBMISSION,
    *TOOLKIT,
    *VALUES,
    *VERSIONS,
    *TRANSFERS,
    *RETENTION,
    *MONTHS,
    *LOOKUPS,
    *OVERLOAD,
    *BACKLOG,
    *FAIRNESS,
    *PLAIN_PYTHON,
    *ADDRESSES,
    *STEPS,
    *STOPS,
    *JOURNAL_SAFETY,
    *FINGERPRINTS,
    *FIRST_HOUR,
    *RETRIED_CALLS,
    *BLOCKING,
    *CALLERS,
    *COMMITS,
    *SHARING,
    *TIMER_COMMITS,
)
