"""Tests that calls between journaled actors take effect exactly once when nodes are lost."""

import asyncio
import secrets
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


def test_an_async_call_that_loses_its_node_takes_effect_once(cluster: Cluster, tmp_path) -> None:
    @zray.remote(recovery="state", survives="node", num_cpus=0, resources={"payer": 1})
    class Payer:
        async def __init__(self):
            self.paid = []

        async def pay(self, payee, gate):
            self.paid.append(secrets.randbelow(1000))
            await payee.credit.remote(bytes(self.paid[-1]))
            while not gate.exists():
                await asyncio.sleep(0.01)
            return self.paid

    head, first = cluster.add_node(resources={"home": 1}), cluster.add_node(resources={"payer": 1})
    with zray.init(head.directory):
        payer, payee = Payer.remote(), Account.options(resources={"home": 1}).remote()
        _first, paid = (payer.pay.remote(payee, gate) for gate in (tmp_path, tmp_path / "open"))
        wait_until(lambda: len(zray.get(payee.statement.remote(), timeout=30)) == 2, 30)
        cluster.kill_node(first)
        cluster.add_node(resources={"payer": 1})
        (tmp_path / "open").touch()
        assert zray.get(paid, timeout=30) == zray.get(payee.statement.remote(), timeout=30)
