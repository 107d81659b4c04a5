"""What `zray-node dashboard` does: the page of a node, in a process beside it.

What    Serves until it is stopped; says what to install where that is missing.
Never   is a driver of the node, or keeps it alive.
"""

from __future__ import annotations

from typing import Any

from zray import errors


def page(directory: str, options: dict[str, Any]) -> int:
    """Serve the page of the node in ``directory``; returns the exit code."""
    try:
        from zray.dashboard.server import serve
    except ModuleNotFoundError as missing:
        if (missing.name or "zray").startswith("zray"):
            raise
        raise errors.ClusterError(
            f"the page needs {missing.name}, which is not installed:"
            " pip install prometheus-client starlette uvicorn"
        ) from None
    serve(directory, tell=lambda address: print(address, flush=True), **options)
    return 0
