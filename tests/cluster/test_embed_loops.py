"""Tests zray.embed() under every supported event loop, by running embedding_program.py."""

import json
import subprocess
import sys
from typing import Any

import pytest

import zray
from tests.cluster.embedding_program import LOOPS
from tests.house.sources import ROOT
from tests.waiting import wait_until
from zray.errors import ActorNotFoundError

pytestmark = pytest.mark.slow


def named(name: str) -> Any:
    """Wait for the actor with this name and return it."""

    def find() -> Any:
        try:
            return zray.get_actor(name, namespace="loops")
        except ActorNotFoundError:
            return None

    return wait_until(find, what=f"an actor {name}")


@pytest.mark.parametrize("loop", LOOPS)
def test_embedding_leaves_the_process_state_of_a_service_unchanged(node: Any, loop: str):
    if loop in ("uvloop", "tornado", "gevent"):
        pytest.importorskip(loop)
    program = [sys.executable, "-m", "tests.cluster.embedding_program", loop, node.address]
    with subprocess.Popen(program, cwd=ROOT, stdout=subprocess.PIPE, text=True) as service:
        try:
            prices = named(loop)
            quotes = zray.get([prices.quote.remote(str(n)) for n in range(300)], timeout=10)
            assert quotes == [(str(n), 3.5) for n in range(300)]
            wait_until(lambda: 42 in zray.get(prices.got.remote()), what="the task it has called")
            assert zray.get(prices.stop.remote(), timeout=10) == "stops"
            out, _err = service.communicate(timeout=20)
        finally:
            service.kill()
    report = json.loads(out)
    assert report["threads"] == 0
    assert report["changed"] == {}, report["changed"]
