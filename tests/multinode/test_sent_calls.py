"""Tests that calls between journaled actors take effect exactly once when nodes are lost."""

from __future__ import annotations

from typing import Any

import pytest

import zray
from tests.waiting import wait_until
from zray.testing import Cluster

pytestmark = pytest.mark.slow


@zray.remote(num_cpus=0, recovery="replay", survives="node")
class _Account:
    def __init__(self) -> None:
        self.credits: list[int] = []

    def pay(self, payee: Any, attachment: bytes) -> None:
        payee.credit.remote(attachment)

    def credit(self, attachment: bytes) -> None:
        self.credits.append(len(attachment))

    def statement(self) -> list[int]:
        return self.credits


Account: Any = _Account


@pytest.mark.parametrize("recovery", ["replay", "state"])
@pytest.mark.parametrize("nbytes", [8, 1 << 20])
def test_an_unanswered_call_is_resent_after_a_restart_on_another_node(
    cluster: Cluster, recovery: str, nbytes: int
) -> None:
    head, first = cluster.add_node(), cluster.add_node(resources={"payer": 1})
    with zray.init(head.directory):
        payer = Account.options(recovery=recovery, checkpoint_every=1, resources={"payer": 1})
        payer = payer.remote()
        payee = Account.options(recovery=recovery, resources={"payee": 1}).remote()
        zray.get(payer.pay.remote(payee, bytes(nbytes)), timeout=30)
        cluster.kill_node(first)
        cluster.add_node(resources={"payer": 1, "payee": 1})
        zray.get(payer.statement.remote(), timeout=30)
        assert wait_until(lambda: zray.get(payee.statement.remote(), timeout=30)) == [nbytes]
