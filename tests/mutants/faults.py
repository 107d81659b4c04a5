"""The list: what is changed where, and which test fails then.

What    Faults in what the GCS commits: its log, the tables behind it, the batches, its voters; and
        those of the other modules of this package.
Never   has a fault whose place is gone: tests/house/test_mutants.py looks for each.
"""

from __future__ import annotations

from tests.mutants.failover import HOMES
from tests.mutants.fast_paths import SHORT_WAYS
from tests.mutants.fault import Fault
from tests.mutants.raft import VOTERS
from tests.mutants.recovery import RECOVERY
from tests.mutants.submission import SUBMISSION
from tests.mutants.values import VALUES

_LOG = "tests/brokers/storage/test_wal.py::"
_POWER = "tests/brokers/storage/test_wal_power_loss.py"
_CONSENSUS = "tests/brokers/raft/test_raft.py::"

FAULTS = (
    Fault(
        "a write is answered before it is on disk",
        "brokers/storage/wal.py",
        "            self._folder.sync(file.name)\n",
        "            pass\n",
        _POWER,
    ),
    Fault(
        "the log goes on after a sync that has failed",
        "brokers/storage/wal.py",
        "            self.has_failed = True\n",
        "",
        _LOG + "test_after_a_sync_that_has_failed_nothing_is_appended",
    ),
    Fault(
        "the last entry of a life that was killed is believed to be on disk",
        "brokers/storage/wal.py",
        "            self._write_again(files, run[-1], after)\n",
        "",
        _POWER,
    ),
    Fault(
        "entries are dropped from the log that the tables do not have",
        "brokers/storage/wal.py",
        " or last > index:\n",
        ":\n",
        _POWER,
    ),
    Fault(
        "a damaged entry is taken for a torn end",
        "brokers/storage/wal_records.py",
        "    if run and run[0].previous > after:\n",
        "    if False:\n",
        _LOG + "test_a_damaged_entry_with_a_sound_one_behind_it_is_named",
    ),
    Fault(
        "an entry may follow any other",
        "brokers/storage/wal_records.py",
        "return record.previous == last.index and record.before == last.checksum",
        "return record.previous == last.index",
        _LOG + "test_a_record_that_follows_another_one_than_is_there_is_damage",
    ),
    Fault(
        "what lies behind a damaged entry is not looked for",
        "brokers/storage/wal_records.py",
        "            at = data.find(mark, at + 1)\n",
        "            break\n",
        _LOG + "test_a_damaged_entry_with_a_sound_one_behind_it_is_named",
    ),
    Fault(
        "a copy of the log that was stored as a value is read as the log",
        "brokers/storage/wal_records.py",
        "if record is not None and (not records or _is_later(record, records)):",
        "if record is not None:",
        _POWER,
    ),
    Fault(
        "the tables do not say how far they have come",
        "brokers/storage/lmdb_store.py",
        "                    if index is not None:\n",
        "                    if False:\n",
        _LOG + "test_a_killed_store_has_all_and_its_watchers_go_on",
    ),
    Fault(
        "the tables are looked at before what is late",
        "brokers/storage/wal_store.py",
        "        new, old = self._late()\n"
        "        change = new.find(table, key) or old.find(table, key)\n"
        "        if change is not None:\n"
        "            return _entry(change)\n"
        "        return self._read(lambda: self._tables.get(table, key))\n",
        "        below = self._read(lambda: self._tables.get(table, key))\n"
        "        new, old = self._late()\n"
        "        change = new.find(table, key) or old.find(table, key)\n"
        "        if change is not None:\n"
        "            return _entry(change)\n"
        "        return below\n",
        _LOG + "test_a_checkpoint_at_any_moment_hides_nothing",
    ),
    Fault(
        "a checkpoint takes changes out of memory before the tables have them",
        "brokers/storage/wal_store.py",
        "            old = self._old\n",
        "            old, self._old = self._old, _Late()\n",
        _LOG + "test_while_a_checkpoint_writes_all_can_be_read",
    ),
    Fault(
        "what a checkpoint could not write is forgotten",
        "brokers/storage/wal_store.py",
        "            if not self._old.index:  # Else the last attempt has failed.\n",
        "            if True:\n",
        _POWER,
    ),
    Fault(
        "the history of the life before is lost",
        "brokers/storage/wal_store.py",
        "        for changes in known:\n            self._history.extend(changes)\n",
        "        self._history = History(self._revision, history_len_max, history_bytes_max)\n",
        _LOG + "test_a_killed_store_has_all_and_its_watchers_go_on",
    ),
    Fault(
        "an older release finds no folder where it looks for a file",
        "brokers/storage/lmdb_env.py",
        "LOG_FOLDER = _UNSYNCED\n",
        'LOG_FOLDER = "log"\n',
        _LOG + "test_a_release_without_logs_refuses_what_is_in_one_and_opens_it_after_a_stop",
    ),
    Fault(
        "an error of the disk is remembered as the answer of a command",
        "brokers/gcs/state_machine.py",
        "        except (GcsUnavailableError, DamagedError):\n",
        "        except ZeroDivisionError:\n",
        "tests/brokers/gcs/test_batches.py",
    ),
    Fault(
        "what a batch has not come to is forgotten",
        "brokers/gcs/state_machine.py",
        "        self.round.again += self._left\n",
        "",
        "tests/brokers/gcs/test_batches.py",
    ),
    Fault(
        "a voter forgets whom it has given its vote",
        "brokers/raft/raft.py",
        "        vote = Vote(self.term, self._voted_for) if self._has_new_vote else None\n",
        "        vote = Vote(self.term) if self._has_new_vote else None\n",
        _CONSENSUS + "test_a_vote_is_on_disk_before_it_is_given",
    ),
    Fault(
        "a vote is given twice in a term",
        "brokers/raft/raft.py",
        'return term == self.term and self._voted_for in (b"", sender) and',
        "return term == self.term and",
        _CONSENSUS + "test_a_vote_is_given_once_a_term",
    ),
    Fault(
        "an entry is acknowledged before it is on disk",
        "brokers/raft/raft.py",
        "        self._answer(sender, APPENDED, True, has, round_)\n",
        "        self._say(sender, APPENDED, True, has, round_)\n",
        _CONSENSUS + "test_an_entry_is_on_disk_before_it_is_acknowledged",
    ),
    Fault(
        "entries that match are cut",
        "brokers/raft/raft.py",
        "            if term == entry.term:\n                continue\n",
        "",
        _CONSENSUS + "test_entries_that_match_are_never_cut",
    ),
    Fault(
        "an entry of an earlier term is committed by count",
        "brokers/raft/raft.py",
        "if index > self.committed and self._entries.term_at(index) == self.term:",
        "if index > self.committed:",
        _CONSENSUS + "test_an_entry_of_an_earlier_term_is_committed_by_one_of_the_leader_alone",
    ),
    Fault(
        "a follower commits beyond what was compared",
        "brokers/raft/raft.py",
        "self.committed = max(self.committed, min(committed, has))",
        "self.committed = max(self.committed, min(committed, log.last))",
        _CONSENSUS + "test_nothing_is_committed_beyond_what_was_compared",
    ),
    Fault(
        "who has less of the log gets votes",
        "brokers/raft/raft.py",
        "is_given = is_free and (last_term, last) >= (self._entries.last_term, self._entries.last)",
        "is_given = is_free",
        _CONSENSUS + "test_who_has_less_of_the_log_gets_no_vote",
    ),
    Fault(
        "votes are given while a leader is heard",
        "brokers/raft/raft.py",
        "        if is_served and not is_called:\n",
        "        if False:\n",
        _CONSENSUS + "test_who_hears_a_leader_gives_no_vote",
    ),
    Fault(
        "a leader that nobody answers goes on",
        "brokers/raft/raft.py",
        "if is_out or majority_value(heard) < now - 2 * SILENT_S:",
        "if is_out:",
        _CONSENSUS + "test_a_leader_that_no_majority_answers_gives_up",
    ),
    Fault(
        "two votes are given in one entry",
        "brokers/gcs/state_machine.py",
        "        if self._changes_group:\n            return True",
        "        if False:\n            return True",
        "tests/brokers/gcs/test_raft_node.py::test_one_vote_is_given_or_taken_in_an_entry",
    ),
    Fault(
        "a learner counts",
        "brokers/raft/configuration.py",
        "return frozenset(one.voter_id for one in self.members if one.votes)",
        "return frozenset(one.voter_id for one in self.members)",
        "tests/brokers/gcs/test_raft_node.py::test_a_second_voter_waits_for_a_third",
    ),
    Fault(
        "beats are answered by a leader that is none any more",
        "brokers/gcs/raft_node.py",
        "        if turn.round and not consensus.has_answered(turn.round):\n            return\n",
        "",
        "tests/brokers/gcs/test_raft_node.py::test_a_leader_that_was_cut_off_renews_no_lease",
    ),
    Fault(
        "a replica serves two terms",
        "brokers/gcs/raft_node.py",
        "not (leads and self._term == consensus.term)",
        "not leads",
        "tests/brokers/gcs/test_raft_node.py::test_each_term_has_a_replica_of_its_own",
    ),
    Fault(
        "a copy of the tables drops what was acknowledged",
        "brokers/gcs/raft_node.py",
        "is_wanted = lacks or not consensus.is_founded",
        "is_wanted = True",
        "tests/brokers/gcs/test_raft_node.py::test_a_copy_that_comes_late_takes_nothing_back",
    ),
    Fault(
        "words of an old leader are believed",
        "brokers/gcs_client/session.py",
        "        if boot < self._boot:\n            return",
        "        if False:\n            return",
        "tests/brokers/gcs/test_leader.py::test_late_words_of_an_earlier_life_change_nothing",
    ),
    Fault(
        "the last vote goes with the file that has it",
        "brokers/storage/wal.py",
        "if vote is None and file.at == FILE_HEAD_BYTES and self.vote.term:",
        "if False:",
        _LOG + "test_entries_in_the_place_of_others_and_the_last_vote_are_found_again",
    ),
    *RECOVERY,
    *HOMES,
    *VOTERS,
    *SHORT_WAYS,
    *SUBMISSION,
    *VALUES,
)
