"""Mutants that lose something when an actor comes back under a new id."""

from tests.mutants.fault import Fault

ADDRESSES = (
    Fault(
        "address: a journaled caller gives up on a revivable actor",
        "actors/recovery/idempotent_calls.py",
        "if route.address else",
        "if route.durable else",
        "tests/sim/test_comebacks.py -k revival-state",
    ),
    Fault(
        "address: a handle reaches another journal",
        "zray/client/resolver.py",
        "found is None or found.has(address) or",
        "found is None or found or",
        "tests/sim/test_comebacks.py -k another_journal",
    ),
    Fault(
        "address: a call after a revival fails with the old id",
        "zray/session/actor_submitter.py",
        "failed if spares_unsent else",
        "failed if False else",
        "tests/sim/test_comebacks.py -k idle",
    ),
    Fault(
        "address: a kill goes to an outdated id",
        "zray/actor/kill.py",
        "current.actors.resolver.refreshed(actor._route)",
        "actor._route",
        "tests/sim/test_comebacks.py -k idle",
    ),
    Fault(
        "address: every end is final",
        "zray/session/routes.py",
        "self.has_ended or reason not in self.returns_after",
        "True",
        "tests/sim/test_comebacks.py -k revival-key",
    ),
    Fault(
        "address: a checkpoint drops the subscriptions",
        "actors/recovery/checkpointer.py",
        "self.subscriptions.write_snapshot()",
        "pass",
        "tests/cluster/test_stored_subscriptions.py",
    ),
    Fault(
        "address: a restore repeats fencing tokens",
        "brokers/gcs/restore.py",
        "Fencing.after_loss(known)",
        'Fencing(b"", 0, known)',
        "tests/multinode/test_revival.py -k restored_cluster",
    ),
)
