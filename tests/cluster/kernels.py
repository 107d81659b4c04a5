"""Starts a real Jupyter kernel."""

import os
from contextlib import contextmanager
from typing import Any

import pytest

CELL_S = 30


@contextmanager
def kernel(folder, cwd):
    """Yield a function that runs a cell and returns its value as text."""
    pytest.importorskip("ipykernel")
    from jupyter_client.manager import KernelManager

    names = ("JUPYTER_RUNTIME_DIR", "IPYTHONDIR", "JUPYTER_CONFIG_DIR")
    manager = KernelManager(transport="ipc", ip=str(folder / "k"))
    manager.start_kernel(cwd=str(cwd), env=os.environ | dict.fromkeys(names, str(folder)))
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
