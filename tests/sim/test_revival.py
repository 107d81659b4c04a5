"""Runs the simulation of revival, and checks that the simulations run the real modules."""

import sys

import pytest

from tests.sim.nodes_simulation import simulate_nodes
from tests.sim.revival import RevivalSimulation
from tests.sim.simulation import simulate
from tests.slow import sweep
from zray.actors.methods.call_executor import CallExecutor
from zray.actors.methods.dispatcher import Dispatcher
from zray.actors.methods.mailbox import Mailbox
from zray.brokers.failover.journal_claims import JournalClaims
from zray.brokers.failover.revival_policy import revived_spec
from zray.host.journal_store import JournalStore

pytestmark = pytest.mark.sim


def revive(seed):
    simulate_nodes(seed, kind=RevivalSimulation)


@pytest.mark.parametrize("number", sweep(range(100), in_ci=12))
def test_a_detached_actor_comes_back_with_every_answered_call(number):
    revive(number)


@pytest.mark.parametrize(
    ("run", "functions"),
    [
        (simulate, (Mailbox.put, Mailbox.take, Mailbox.finish, Mailbox.check, Dispatcher.take)),
        (simulate_nodes, (Mailbox.take, Dispatcher.dispatch, CallExecutor.execute)),
        (revive, (revived_spec, JournalClaims.claim, JournalClaims.link, JournalStore.link)),
    ],
)
def test_a_sweep_enters_the_real_modules(run, functions):
    missing = {function.__qualname__ for function in functions}
    for seed in range(12):
        tracer = sys.gettrace()
        sys.settrace(lambda frame, _event, _arg: missing.discard(frame.f_code.co_qualname))
        try:
            run(seed)
        finally:
            sys.settrace(tracer)
        if not missing:
            break
    assert not missing
