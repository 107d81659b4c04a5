"""Mutants of the handling of slow disks, clocks, new nodes, job files and key rotations."""

from tests.mutants.fault import Fault

_SLOW_DISKS = "tests/sim/test_voters.py::test_slow_syncs_only_delay_writes"
_SHARDS = "tests/multinode/test_shard_moves.py::"
_STOPS = "tests/sim/test_planned_stops.py::"

MONTHS = (
    Fault(
        "months: a voter sends no Raft heartbeats during a sync",
        "brokers/gcs/raft_node.py",
        "        self.raft.tick_during_sync(now, sync_s, may_withdraw=self._may_withdraw)\n",
        "",
        _SLOW_DISKS,
    ),
    Fault(
        "months: lease renewals wait for a slow sync",
        "brokers/gcs/raft_node.py",
        "        if leader is None or not raft.may_serve or self._leader_term != raft.term:",
        "        if True:",
        _SLOW_DISKS,
    ),
    Fault(
        "months: timers follow the skewed clock of their new node",
        "actors/methods/timer_clock.py",
        "            self._offset = by_age\n",
        "            pass\n",
        _SHARDS + "test_timers_keep_their_pace_after_a_failover",
    ),
    Fault(
        "months: shards stay on the old nodes",
        "brokers/actor_manager/shard_moves.py",
        "        may_move = coordinator == self._local.node_id and not self.is_any_draining()\n",
        "        may_move = False\n",
        _SHARDS + "test_shards_spread_over_new_nodes_without_a_failed_call_or_a_restart",
    ),
    Fault(
        "months: several shards move at once",
        "brokers/actor_manager/shard_balancer.py",
        " or self._is_moving(now):",
        ":",
        "tests/brokers/actor_manager/test_shard_balancer.py",
    ),
    Fault(
        "months: in a planned stop, a move does not wait for running calls",
        "brokers/actor_manager/planned_stops.py",
        "if not (timeout_s > 0 and",
        "if not (False and",
        _STOPS + "test_a_running_call_finishes_and_the_queued_ones_move",
    ),
    Fault(
        "months: in a planned stop, an idle worker holds a call that another needs",
        "brokers/actor_manager/planned_stops.py",
        "len(ahead) > (worker in ahead)",
        "False",
        _STOPS + "test_the_call_of_an_actor_that_cannot_move_finishes",
    ),
    Fault(
        "months: in a planned stop, timers start as early as other calls",
        "actors/lifecycle/planned_stop.py",
        "if is_own and _now() < self._deferred_until and",
        "if False and",
        "tests/sim/test_planned_stops.py -k cuts_nothing",
    ),
    Fault(
        "months: in a planned stop, a worker that has waited starts a client's backlog",
        "actors/lifecycle/planned_stop.py",
        "if is_deferring and self._has_waited:",
        "if False:",
        "tests/sim/test_planned_stops.py -k receipts",
    ),
    Fault(
        "months: in a planned stop, timers never start",
        "actors/lifecycle/planned_stop.py",
        "2 * _now() - self._round_at",
        "inf",
        _STOPS + "test_a_stop_admits_the_timer_that_a_running_call_needs",
    ),
    Fault(
        "months: in a planned stop, a slow call stalls its shard",
        "brokers/actor_manager/planned_stops.py",
        "(is_late or is_slow or",
        "(is_late or",
        _STOPS + "test_a_balancing_move_is_postponed_and_then_happens_under_load",
    ),
    Fault(
        "months: in a planned stop, a moving actor loses its own calls",
        "actors/lifecycle/planned_stop.py",
        "is_idle and request.hands_over",
        "False",
        _STOPS + "test_a_call_survives_if_its_sender_and_its_receiver_both_move",
    ),
    Fault(
        "months: in a planned stop, a killed key starts again",
        "actors/keyed/turn_runner.py",
        "RESTARTS:\n            self._activations.record_hook_timers(turn)",
        "RESTARTS:",
        _STOPS + "test_only_the_keys_with_a_live_timer_from_their_start_hook_start_again",
    ),
    Fault(
        "months: a failover during a move uses a restart",
        "brokers/actor_manager/spec_replication.py",
        "actor.is_moving or self._moves_with_drain(worker),",
        "False,",
        "tests/brokers/test_draining.py::test_a_failover_during_a_move_uses_no_restart",
    ),
    Fault(
        "months: the files of a pruned job stay",
        "brokers/processes/job_files.py",
        "sorted(set(job_ids) - kept)",
        "()",
        "tests/whitebox/cluster/test_job_files.py",
    ),
    Fault(
        "months: the words of an entrypoint are not quoted",
        "zray/alias/command.py",
        "return shlex.join(words)",
        "return ' '.join(words)",
        "tests/zray/cli/test_job_options.py -k interprets_only_a_single_word",
    ),
    Fault(
        "months: a retirement does not name the members without the new key",
        "zray/net/acl.py",
        "if at < position[public])",
        "if False)",
        "tests/multinode/test_missed_rotation.py",
    ),
)
