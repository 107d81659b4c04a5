"""Tests zray.embed() in a real Jupyter kernel."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import zray
from tests.cluster.kernels import CELL_S, kernel
from tests.house.sources import ROOT
from tests.waiting import wait_until
from zray.errors import ActorNotFoundError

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
def cell(tmp_path: Path) -> Iterator[Callable[[str], str]]:
    with kernel(tmp_path, ROOT) as run:
        yield run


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
