"""Faults between voters: elections, terms, what a leader may say, how tables are copied.

Never   has a fault whose place is gone: tests/house/test_mutants.py looks for each.
"""

from __future__ import annotations

from tests.mutants.fault import Fault

_TERMS = "tests/brokers/gcs/test_raft_terms.py::"
_VOTER = "tests/brokers/gcs/test_raft_node.py::"
_CONSENSUS = "tests/brokers/raft/test_raft.py::"
_ENDS = "tests/brokers/gcs/test_apply_deaths.py::"

VOTERS = (
    Fault(
        "a vote is asked for without a trial",
        "brokers/raft/raft.py",
        "            self._ask_for_votes(now, is_trial=True)\n",
        "            self._ask_for_votes(now, is_trial=False)\n",
        _TERMS + "test_who_was_cut_off_for_long_topples_nobody",
    ),
    Fault(
        "a new leader takes leases for ended",
        "brokers/gcs/leader.py",
        "{node: now + lease_s for node, lease_s in self._lease_s.items()}",
        "dict.fromkeys(self.machine.alive, now)",
        _TERMS + "test_a_new_leader_gives_every_node_its_whole_lease",
    ),
    Fault(
        "a batch is worked out on what is not committed",
        "brokers/gcs/raft_node.py",
        "if replica is None or self._turn is not None or consensus.is_handing_over:",
        "if replica is None or consensus.is_handing_over:",
        _TERMS + "test_nothing_is_worked_out_on_what_is_not_committed",
    ),
    Fault(
        "a write is answered before a majority has it",
        "brokers/gcs/raft_node.py",
        "if turn is None or replica is None or turn.index > consensus.committed:",
        "if turn is None or replica is None:",
        _TERMS + "test_nothing_is_worked_out_on_what_is_not_committed",
    ),
    Fault(
        "who gives its vote back leaves before that is committed",
        "brokers/raft/raft.py",
        "self.me not in self.group.voters and self._groups[-1].log_index <= self.committed",
        "self.me not in self.group.voters",
        _TERMS + "test_who_gives_its_own_vote_back_leads_until_that_is_committed",
    ),
    Fault(
        "a leader counts itself before its disk has the entry",
        "brokers/raft/raft.py",
        "            self._saved if voter == self.me else self.followers[voter].has\n",
        "            self._entries.last if voter == self.me else self.followers[voter].has\n",
        _TERMS + "test_a_leader_counts_itself_when_its_own_disk_has_the_entry",
    ),
    Fault(
        "an answer to an earlier question counts for the last one",
        "brokers/raft/raft.py",
        "(round_,) = fields\n",
        "round_ = self.round\n",
        _CONSENSUS + "test_a_round_is_answered_by_a_majority_that_has_heard_of_it",
    ),
    Fault(
        "an heir leads before it has all",
        "brokers/raft/raft.py",
        "transfer is not None and self.followers[transfer.transferee].has == self._entries.last:",
        "transfer is not None:",
        _CONSENSUS + "test_a_leader_hands_over_when_its_heir_has_all",
    ),
    Fault(
        "a leader serves before an entry of its own is committed",
        "brokers/raft/raft.py",
        'return self.role == "leader" and self.committed >= self._begins_at',
        'return self.role == "leader"',
        _CONSENSUS + "test_an_entry_of_an_earlier_term_is_committed_by_one_of_the_leader_alone",
    ),
    Fault(
        "what was read of a damaged directory is taken for a log that matches",
        "brokers/gcs/raft_node.py",
        "is_founded=voter_id in group.addresses,",
        "is_founded=True,",
        _VOTER + "test_who_has_lost_its_disk_is_another_voter_and_gets_all_again",
    ),
    Fault(
        "the old log counts behind a copy of the tables",
        "brokers/storage/wal_store.py",
        "            first_file = self._log.number + 1\n",
        "            first_file = self._first_file\n",
        "tests/brokers/storage/test_wal_power_loss.py::"
        "test_an_old_log_does_not_count_behind_new_tables",
    ),
    Fault(
        "a follower forgets what its disk does not have",
        "brokers/raft/raft.py",
        "        return min(self.committed, self._saved)\n",
        "        return self.committed\n",
        _VOTER + "test_what_a_follower_had_no_room_for_is_kept_until_it_has",
    ),
    Fault(
        "who leads alone tells of a term that is not on disk",
        "brokers/raft/raft.py",
        "        if self._has_new_vote:\n            return []\n",
        "",
        _VOTER + "test_a_term_that_is_not_on_disk_is_told_to_nobody",
    ),
    Fault(
        "a node that was silent dies although it is heard again",
        "brokers/gcs/leader.py",
        "        return cause == _SILENT and self._deadlines.get(node_id, now) > now\n",
        "        return False\n",
        "tests/brokers/gcs/test_leader_nodes.py::"
        "test_a_node_that_was_silent_while_the_disk_was_full_lives_on_if_it_is_heard_again",
    ),
    Fault(
        "followers keep no history for watchers",
        "brokers/storage/wal_store.py",
        "                self._revision = changes[-1].revision\n"
        "                self._history.extend(changes)\n",
        "                self._revision = changes[-1].revision\n"
        "                self._history.restart(self._revision)\n",
        "tests/brokers/storage/test_wal.py::test_a_killed_store_has_all_and_its_watchers_go_on",
    ),
    Fault(
        "a command of the leader's own is taken from anybody",
        "brokers/gcs/state_machine.py",
        'if row.effect not in ("write", "read"):',
        'if row.effect == "soft":',
        "tests/brokers/gcs/test_leader.py::"
        "test_a_malformed_command_is_answered_and_uses_its_number",
    ),
    Fault(
        "the answers of a batch are not part of it",
        "brokers/gcs/state_machine.py",
        "            writes.append(Put(_TABLE, key, packb(fields)))\n",
        "",
        "tests/brokers/gcs/test_leader.py::"
        "test_an_answer_is_remembered_over_a_crash_between_commit_and_answer",
    ),
    Fault(
        "a new leader forgets what the end of a node has left to do",
        "brokers/gcs/leader.py",
        "        self._rests = {key for key, _entry in store.scan(RESTS).entries}\n",
        "        self._rests: set[bytes] = set()\n",
        _ENDS + "test_who_leads_next_goes_on_where_the_last_one_ended",
    ),
    Fault(
        "the late end of a node takes from its successor what that one has taken on",
        "brokers/gcs/apply_deaths.py",
        "        if actor.node_id in self._heirs:",
        "        if False:",
        _ENDS + "test_what_a_successor_has_taken_on_meanwhile_stays_as_it_is",
    ),
    Fault(
        "a home that is back ends what lives on under its successor",
        "brokers/gcs/apply_deaths.py",
        "            return actor.keeper == self._node",
        "            return True",
        _ENDS + "test_a_home_that_is_back_and_its_successor_end_each_with_its_own_actors",
    ),
    Fault(
        "names are freed before all actors of a dead node have ended",
        "brokers/gcs/leader.py",
        "        if self._rests:\n            return  # Whose",
        "        if False:\n            return  # Whose",
        _ENDS + "test_names_wait_until_all_actors_have_ended",
    ),
    Fault(
        "a new leader forgets the names of a node's former life",
        "brokers/gcs/state_machine.py",
        "if self.alive.get(node) != 1]",
        "if node not in self.alive]",
        _ENDS + "test_names_are_freed_of_a_node_that_is_back_before_that",
    ),
)
