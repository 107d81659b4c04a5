"""Mutants of steps, and of the methods that outlive their callers."""

from __future__ import annotations

from tests.mutants.fault import Fault

STEPS = (
    Fault(
        "durable methods: a deadline counts as an explicit cancellation",
        "zray/session/session.py",
        "recursive=False, is_implicit=True",
        "recursive=False",
        "tests/cluster/test_callers_that_give_up.py -k outlast",
    ),
    Fault(
        "durable methods: the earlier tasks of a method keep its deadline",
        "actors/recovery/cancellation.py",
        "            self._lift_deadlines(running.children)",
        "            pass",
        "tests/cluster/test_callers_that_give_up.py -k own_timeout",
    ),
    Fault(
        "durable methods: a pending cancellation still interrupts",
        "actors/recovery/cancellation.py",
        "if call.is_revocable and",
        "if False and",
        "tests/cluster/test_callers_that_give_up.py -k revoked",
    ),
    Fault(
        "durable methods: a repeat may take any other step",
        "actors/recovery/step_table.py",
        "and not outer\n",
        "and False\n",
        "tests/cluster/test_steps.py -k refused_before",
    ),
    Fault(
        "durable methods: equal steps share an id",
        "actors/recovery/steps.py",
        "self._parent_id, start.position, ",
        "self._parent_id, ",
        "tests/cluster/test_steps.py -k keeps_its_id",
    ),
    Fault(
        "durable methods: a repeat ends its steps in their order of start",
        "actors/recovery/steps.py",
        "table.rank(start.position)",
        "start.position",
        "tests/cluster/test_steps.py -k a_race",
    ),
    Fault(
        "durable methods: the calls of a step use the lanes of its method",
        "actors/recovery/idempotency_keys.py",
        "    if step:",
        "    if False:",
        "tests/cluster/test_steps.py -k inside_a_step",
    ),
    Fault(
        "durable methods: a single actor does not sync",
        "actors/recovery/actor_steps.py",
        "            self._parts.checkpointer.sync_copies()\n",
        "",
        "tests/sim/test_steps.py",
    ),
    Fault(
        "durable methods: a key does not wait for its replica",
        "actors/keyed/turn_hooks.py",
        "            self._parts.checkpointer.sync_copies()\n",
        "",
        "tests/sim/test_steps.py",
    ),
    Fault(
        "durable methods: each key syncs for itself",
        "actors/keyed/turn_hooks.py",
        "if change > self._synced:",
        "if True:",
        "tests/sim/test_steps.py -k share",
    ),
    Fault(
        "durable methods: a resent call ends its own stream",
        "actors/keyed/shard_executor.py",
        " and is_new_link and",
        " and",
        "tests/cluster/test_steps.py -k live_reader",
    ),
    Fault(
        "durable methods: a change inside a nested value goes unnoticed",
        "actors/recovery/step_values.py",
        "level += islice(members, limit)",
        "pass",
        "tests/cluster/test_steps.py -k self.orders",
    ),
)
