"""Mutants of the failover of an owner node."""

from tests.mutants.fault import Fault

_COPIES = "tests/brokers/journals/test_journal_replication.py::"
_HEIRS = "tests/brokers/actor_manager/test_spec_replication.py::"
_MEMBERS = "tests/brokers/peers/test_membership.py::"

HOMES = (
    Fault(
        "a fenced node writes through its next session",
        "brokers/gcs_client/session.py",
        "            self.hold_until_joined()  #",
        "            pass  #",
        "tests/brokers/gcs/test_leader_nodes.py",
    ),
    Fault(
        "a new GCS leader ignores the read leases of its predecessor",
        "brokers/gcs/read_leases.py",
        "_Grant(-1, now + TOPIC_READ_LEASE_S)",
        "_Grant(-1, now)",
        "tests/brokers/gcs/test_read_leases.py",
    ),
    Fault(
        "a replica that has missed a subscription takes a read lease",
        "brokers/gcs_client/topic_replica.py",
        "if self._revision() >= revision:",
        "if True:",
        "tests/brokers/gcs/test_read_leases.py",
    ),
    Fault(
        "a successor does not wait until the old incarnation is fenced",
        "brokers/actor_manager/manager.py",
        "            self.fenced.setdefault(dead_node, []).append(actor.actor)\n",
        "            self._find_worker(actor)\n",
        _HEIRS + "test_the_successor_restarts_an_actor_after_the_old_incarnation_has_stopped",
    ),
    Fault(
        "an owner node does not wait for the leases that it granted",
        "brokers/actor_manager/leases.py",
        "self.promised_until[executing_node] = max(\n            now + LEASE_S,",
        "self.promised_until[executing_node] = max(now,",
        "tests/brokers/actor_manager/test_leases.py::"
        "test_the_owner_node_waits_longer_than_the_lease_that_it_grants",
    ),
    Fault(
        "a dead owner node is taken over twice",
        "brokers/peers/membership.py",
        "elif self.successors.get(row.node) != row.successor:",
        "else:",
        _MEMBERS + "test_a_failover_starts_once_however_often_the_table_is_read",
    ),
    Fault(
        "an old incarnation of a node is admitted again",
        "brokers/peers/membership.py",
        "or incarnation > self.dead_incarnations[node]\n        )",
        "or incarnation > 0)",
        _MEMBERS + "test_a_dead_incarnation_is_rejected_and_a_new_one_is_admitted",
    ),
    Fault(
        "a node that was declared dead keeps running",
        "brokers/peers/membership.py",
        '                self._end("the GCS has declared it dead")\n',
        "                pass\n",
        _MEMBERS + "test_a_node_stops_when_it_reads_its_own_death_record",
    ),
    Fault(
        "a drained node keeps answering",
        "brokers/draining.py",
        '            self._stops.stop_node("drained", min(left_s, UPGRADE_DRAIN_S))\n',
        "            pass\n",
        "tests/brokers/test_draining.py::test_an_idle_node_drains_immediately",
    ),
    Fault(
        "the lineage replica of a dead node is not sealed",
        "brokers/lineage/replicas.py",
        "                    replica.sealed = True\n",
        "",
        "tests/multinode/test_lineage.py::"
        "test_a_nodes_death_seals_its_replica_and_moves_the_replicas_that_it_held",
    ),
    Fault(
        "a successor is queried before it has the metadata",
        "brokers/peers/successors.py",
        "        if owner_node in self._linked:\n"
        "            return owner_node if self._announced.get(original) == owner_node else No"
        "ne\n",
        "        if owner_node in self._linked:\n            return owner_node\n",
        "tests/brokers/peers/test_successors.py::"
        "test_a_successor_becomes_the_owner_node_after_it_announces_the_failover",
    ),
    Fault(
        "an object counts as lost before all nodes have reported",
        "brokers/objects/ownership.py",
        "self._unreported[dead_node] = set(others)",
        "self._unreported[dead_node] = set()",
        "tests/brokers/objects/test_ownership.py::"
        "test_an_object_is_declared_lost_only_after_all_nodes_have_reported",
    ),
    Fault(
        "a successor does not learn that an actor has ended",
        "brokers/actor_manager/spec_replication.py",
        "            self.outbox.send(self.successor, peer_messages.ForgetActor(actor_id))\n",
        "",
        _HEIRS + "test_a_dead_actor_is_not_adopted",
    ),
    Fault(
        "an owner node's stale replication survives a partition",
        "brokers/actor_manager/spec_replication.py",
        "        self.replicas.pop(node, None)\n",
        "",
        _HEIRS + "test_the_successor_drops_its_replicas_when_the_owner_node_reconnects",
    ),
    Fault(
        "a query between two failovers misses the second node's actors",
        "brokers/cluster.py",
        "            self.actor_failover.take_over(dead_node)\n",
        "            self.actor_failover.take_over(dead_node)\n"
        "            self.actor_failover.finish_takeover()\n",
        "tests/brokers/test_failover_order.py",
    ),
    Fault(
        "a reconnected owner node counts its holders twice",
        "brokers/objects/ownership.py",
        "is_new_ref = entry.counted_by_owner and not was_held",
        "is_new_ref = entry.counted_by_owner",
        "tests/brokers/objects/test_ownership.py::test_a_repeated_report_adds_no_second_reference",
    ),
    Fault(
        "an actor stays bound to a node that dies after its worker",
        "brokers/actor_manager/manager.py",
        "soft = actor.can_change_node and (where.soft or not where.node)",
        "soft = False",
        "tests/brokers/actor_manager/test_manager.py::"
        "test_an_actor_that_survives_its_node_restarts_with_soft_affinity",
    ),
    Fault(
        "a rejected journal segment is dropped silently",
        "brokers/journals/journal_replication.py",
        "self._refuse(executing_node, actor, _NOT_PLACED_HERE)",
        "pass",
        _COPIES + "test_a_part_that_arrives_before_its_actor_is_known_is_resent",
    ),
    Fault(
        "a journal segment is acknowledged although the disk is full",
        "brokers/journals/journal_replication.py",
        "            self._refuse(executing_node, actor, _reason_of(error))\n            return\n"
        "        self._on_stored",
        "            pass\n        self._on_stored",
        _COPIES + "test_a_part_is_resent_after_a_full_disk",
    ),
    Fault(
        "an actor restarts from a journal with a gap",
        "brokers/journals/journal_replication.py",
        "        elif actor in self._unwritten:\n"
        "            return  # An earlier part is missing.\n",
        "",
        _COPIES + "test_an_incomplete_journal_for_a_restart_is_requested_again",
    ),
    Fault(
        "a task that waits for a lost object blocks its reconstruction",
        "brokers/scheduling/admission.py",
        "            is_recovery and resources.fits_overcommitted(amounts, self._long_blocked"
        "_grants())\n",
        "            False\n",
        "tests/brokers/scheduling/test_admission.py::"
        "test_a_lost_task_may_use_the_resources_of_a_task_blocked_on_an_object",
    ),
    Fault(
        "remote workers outlive the lease of their owner node",
        "brokers/scheduling/orphans.py",
        "now >= orphan.lease_until and not self._is_dead(orphan.owner_node)",
        "False",
        "tests/brokers/scheduling/test_orphans.py::"
        "test_workers_of_an_unreachable_owner_node_exit_when_its_lease_expires",
    ),
    Fault(
        "a node may speak for another live node",
        "brokers/peers/deferred_messages.py",
        "node == self._replaying",
        "False",
        "tests/brokers/peers/test_deferred_messages.py::"
        "test_a_sender_that_acts_for_a_live_node_is_banned",
    ),
    Fault(
        "later messages overtake a deferred one",
        "brokers/peers/deferred_messages.py",
        "        if buffer is None:\n            return False\n",
        "        if buffer is None or buffer:\n            return False\n",
        "tests/brokers/peers/test_deferred_messages.py::"
        "test_buffered_messages_are_handled_once_the_failover_is_confirmed",
    ),
    Fault(
        "a reference leaves before its lineage is replicated",
        "brokers/peers/lineage_barrier.py",
        "while waiting and waiting[0][0] <= self._finished_round:",
        "while waiting:",
        "tests/brokers/peers/test_lineage_barrier.py::"
        "test_a_message_is_released_when_the_next_replication_round_ends",
    ),
    Fault(
        "a node leaves before it knows its successor",
        "brokers/objects/ownership_transfer.py",
        "        if successor is None:\n            return 0\n",
        "        if not successor:\n            return 0\n",
        "tests/brokers/objects/test_ownership_transfer.py::"
        "test_objects_are_at_risk_until_the_successor_acknowledges_them",
    ),
    Fault(
        "revival: a reply does not wait for the in-sync set",
        "brokers/journals/in_sync_sets.py",
        'while entry.waiting and entry.committed.get("holders") == entry.wanted["holders"]:',
        "while entry.waiting:",
        "tests/brokers/journals/test_in_sync_sets.py::"
        "test_replies_wait_until_a_missing_copy_has_left_the_set",
    ),
    Fault(
        "a kill returns before the successor has heard of it",
        "brokers/gcs_client/tables.py",
        "self.after_replication(recorded)",
        "recorded()",
        "tests/sim/test_stale_successors.py::"
        "test_an_unnamed_actor_stays_dead_once_its_kill_has_returned",
    ),
    Fault(
        "revival: a stale copy is usable",
        "brokers/journals/revival_policy.py",
        "        holder.directory_id == own.directory_id\n",
        "        True\n",
        "tests/sim/test_revival.py::test_a_stale_copy_never_revives_an_actor",
    ),
    Fault(
        "revival: a durable replica keeps the primary's seal",
        "zray/journal/durable_journal.py",
        "    page[at : at + len(slot)] = slot\n    fields",
        "    fields",
        "tests/zray/journal/test_durable_replica.py::"
        "test_any_mix_of_old_and_new_sectors_has_the_acknowledged_calls",
    ),
    Fault(
        "revival: an actor that ends with its stopping node counts as failed",
        "brokers/handlers/commands.py",
        "not (node.loop.stopping and node.revival.has_retained_journals)",
        "True",
        "tests/brokers/failover/test_stopping_node.py::"
        "test_a_stopping_node_with_retained_journals_reports_no_dead_worker",
    ),
)
