"""Tests zray.embed() in a real Jupyter kernel."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.house.sources import ROOT
from tests.waiting import wait_until
from zray.errors import ActorNotFoundError

pytest.importorskip("ipykernel")
CELL_S = 20

BEGIN = """
import asyncio, os, threading
import zray
from tests.leaks import open_descriptors

def held():
    return threading.active_count(), open_descriptors(), len(os.listdir("/proc/self/task"))

class Prices:
    async def quote(self, name):
        return name, 3.5

@zray.remote
def double(x):
    return x * 2

before = held()
embedded = zray.embed({directory!r}, namespace="notebook")
asyncio.get_running_loop().add_reader(embedded, embedded.process)
embedded.serve("prices", Prices())
"""


@pytest.fixture
def cell(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], str]]:
    """Start a kernel, and yield a function that runs a cell and returns its value as text."""
    from jupyter_client.manager import KernelManager

    for name in ("JUPYTER_RUNTIME_DIR", "IPYTHONDIR", "JUPYTER_CONFIG_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    manager = KernelManager(transport="ipc", ip=str(tmp_path / "k"))
    manager.start_kernel(cwd=str(ROOT))
    client = manager.blocking_client()
    client.start_channels()

    def run(code: str) -> str:
        shown: list[str] = []

        def take(message: dict[str, Any]) -> None:
            if message["msg_type"] == "execute_result":
                shown.append(message["content"]["data"]["text/plain"])

        reply = client.execute_interactive(code, timeout=CELL_S, output_hook=take)
        assert reply["content"]["status"] == "ok", reply["content"]
        return "".join(shown)

    try:
        client.wait_for_ready(timeout=CELL_S)
        yield run
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
        manager.cleanup_resources()


def test_a_notebook_makes_and_receives_calls(node: Any, cell: Callable[[str], str]):
    cell(BEGIN.format(directory=node.address))
    assert cell("await double.remote(21)") == "42"

    def quoted() -> Any:
        try:
            prices = zray.get_actor("prices", namespace="notebook")
        except ActorNotFoundError:
            return None
        return zray.get(prices.quote.remote("tea"), timeout=CELL_S)

    assert wait_until(quoted) == ("tea", 3.5)
    assert cell("threading.active_count() - before[0]") == "0"
    cell("embedded.close()")
    wait_until(lambda: cell("held()[2] <= before[2]") == "True", what="the end of threads")
    # The kernel opens files of its own when it writes its history.
    wait_until(lambda: cell("held()[1] - before[1]") == "Counter()", what="closed descriptors")
    assert cell("threading.active_count() - before[0]") == "0"
