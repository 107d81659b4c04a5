"""Mutants of Raft: elections, terms, commitment and snapshots."""

from tests.mutants.fault import Fault

_TERMS = "tests/brokers/gcs/test_raft_terms.py::"
_VOTER = "tests/brokers/gcs/test_raft_node.py::"
_CONSENSUS = "tests/brokers/raft/test_raft.py::"
_ENDS = "tests/brokers/gcs/test_apply_deaths.py::"

VOTERS = (
    Fault(
        "an election starts without a pre-vote",
        "brokers/raft/raft.py",
        "            self._campaign(now, pre_vote=True)\n",
        "            self._campaign(now, pre_vote=False)\n",
        _TERMS + "test_a_voter_that_rejoins_after_a_long_partition_does_not_disrupt_the_leader",
    ),
    Fault(
        "a new leader treats node leases as expired",
        "brokers/gcs/leader.py",
        "{node: now + lease_s for node, lease_s in self._lease_s.items()}",
        "dict.fromkeys(self.state_machine.alive, now)",
        _TERMS + "test_a_new_leader_gives_every_node_a_full_lease",
    ),
    Fault(
        "a batch is evaluated on uncommitted state",
        "brokers/gcs/raft_node.py",
        "if leader is None or self._in_flight is not None or raft.is_transferring:",
        "if leader is None or raft.is_transferring:",
        _TERMS + "test_no_command_is_evaluated_against_uncommitted_state",
    ),
    Fault(
        "a write is acknowledged before a quorum has it",
        "brokers/gcs/raft_node.py",
        "if batch is None or leader is None or batch.index > raft.commit_index:",
        "if batch is None or leader is None:",
        _TERMS + "test_no_command_is_evaluated_against_uncommitted_state",
    ),
    Fault(
        "a leader steps down before its removal is committed",
        "brokers/raft/raft.py",
        "\n            and self._configs[-1].log_index <= self.commit_index",
        "",
        _TERMS + "test_a_leader_that_removes_itself_leads_until_the_removal_is_committed",
    ),
    Fault(
        "a leader counts itself before it has synced the entry",
        "brokers/raft/raft.py",
        "            self._stable_index if voter == self.voter_id else self.progress[voter].m"
        "atch_index\n",
        "            self._log.last_index if voter == self.voter_id else self.progress[voter]"
        ".match_index\n",
        _TERMS + "test_a_leader_counts_itself_in_the_quorum_only_after_it_persists_the_entry",
    ),
    Fault(
        "a reply to an earlier round confirms the latest one",
        "brokers/raft/raft.py",
        "progress.read_round, rpc.read_round)\n        elif",
        "progress.read_round, self.read_round)\n        elif",
        _CONSENSUS + "test_a_read_index_round_completes_when_a_quorum_acknowledges_it",
    ),
    Fault(
        "leadership is transferred before the transferee has caught up",
        "brokers/raft/raft.py",
        "transfer is not None\n"
        "            and self.progress[transfer.transferee].match_index == self._log.last_ind"
        "ex\n"
        "        ):",
        "transfer is not None\n        ):",
        _CONSENSUS + "test_a_leader_transfers_leadership_when_the_transferee_has_caught_up",
    ),
    Fault(
        "a leader serves before it has committed an entry of its term",
        "brokers/raft/raft.py",
        'return self.role == "leader" and self.commit_index >= self._term_start_index',
        'return self.role == "leader"',
        _CONSENSUS + "test_an_entry_of_an_earlier_term_commits_only_with_one_of_the_current_term",
    ),
    Fault(
        "a salvaged log is assumed to match the leader's",
        "brokers/gcs/raft_node.py",
        "is_initialized=voter_id in config.addresses,",
        "is_initialized=True,",
        _VOTER + "test_a_voter_with_a_damaged_disk_rejoins_under_a_new_id_and_gets_a_snapshot",
    ),
    Fault(
        "the old log is replayed after a snapshot",
        "brokers/storage/wal_store.py",
        "            first_file = self._log.file_number + 1\n",
        "            first_file = self._first_file\n",
        "tests/brokers/storage/test_wal_power_loss.py::test_an_old_log_is_ignored_after_a_snapshot",
    ),
    Fault(
        "a follower reports entries that it has not synced",
        "brokers/raft/raft.py",
        "        return min(self.commit_index, self._stable_index)\n",
        "        return self.commit_index\n",
        _VOTER + "test_a_follower_with_a_full_disk_keeps_entries_until_it_can_write_them",
    ),
    Fault(
        "a sole voter announces a term that it has not synced",
        "brokers/raft/raft.py",
        "        if self._is_hard_state_dirty:\n            return []\n",
        "",
        _VOTER + "test_a_term_is_not_announced_before_it_is_on_disk",
    ),
    Fault(
        "a silent node is declared dead although its heartbeats have resumed",
        "brokers/gcs/leader.py",
        "        return cause == _LEASE_EXPIRED and self._lease_deadlines.get(node_id, now) >"
        " now\n",
        "        return False\n",
        "tests/brokers/gcs/test_leader_nodes.py::"
        "test_a_node_that_was_silent_while_the_disk_was_full_survives_if_it_renews_in_time",
    ),
    Fault(
        "followers keep no history for watchers",
        "brokers/storage/wal_store.py",
        "                self._revision = changes[-1].revision\n"
        "                self._history.extend(changes)\n",
        "                self._revision = changes[-1].revision\n"
        "                self._history.reset(self._revision)\n",
        "tests/brokers/storage/test_wal.py::"
        "test_a_killed_store_recovers_its_data_and_watch_history",
    ),
    Fault(
        "any client may submit the leader's internal commands",
        "brokers/gcs/state_machine.py",
        "if not isinstance(command, commands.Write | commands.Read):",
        "if isinstance(command, commands.Soft):",
        "tests/brokers/gcs/test_leader.py::"
        "test_a_malformed_command_gets_an_error_and_consumes_its_sequence_number",
    ),
    Fault(
        "a batch does not include its replies",
        "brokers/gcs/state_machine.py",
        "            writes.append(Put(_REPLIES_TABLE, key, packb(fields)))\n",
        "",
        "tests/brokers/gcs/test_leader.py::"
        "test_a_cached_reply_survives_a_crash_between_commit_and_reply",
    ),
    Fault(
        "a new leader forgets the pending cleanup of a dead node",
        "brokers/gcs/leader.py",
        "        self._cleanups = {key for key, _entry in store.scan(CLEANUPS).entries}\n",
        "        self._cleanups: set[bytes] = set()\n",
        _ENDS + "test_a_new_leader_resumes_a_partly_applied_node_death",
    ),
    Fault(
        "a late death notice takes actors away from the successor",
        "brokers/gcs/apply_deaths.py",
        "        if actor.node_id in self._successor_ids:",
        "        if False:",
        _ENDS + "test_later_slices_do_not_overwrite_actors_that_the_successor_has_adopted",
    ),
    Fault(
        "a returning owner node kills actors that have failed over",
        "brokers/gcs/apply_deaths.py",
        "            return actor.keeper == self._node",
        "            return True",
        _ENDS
        + "test_the_deaths_of_a_rejoined_owner_node_and_its_successor_end_only_their_own_actors",
    ),
    Fault(
        "names are freed before all actors of a dead node have ended",
        "brokers/gcs/leader.py",
        "        if self._cleanups:\n            return",
        "        if False:\n            return  # Whose",
        _ENDS + "test_names_are_freed_only_after_all_actors_are_marked_dead",
    ),
    Fault(
        "a new leader forgets the names of a node's old incarnation",
        "brokers/gcs/state_machine.py",
        "if self.alive.get(node) != 1]",
        "if node not in self.alive]",
        _ENDS + "test_old_names_are_freed_if_the_node_rejoins_before_its_lease_expires",
    ),
)
