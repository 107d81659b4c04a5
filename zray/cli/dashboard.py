"""`zray-node dashboard`, which serves a node's dashboard without becoming its driver."""

from typing import Any

from zray import errors


def serve_dashboard(directory: str, options: dict[str, Any]) -> int:
    """Serve the dashboard of the node in ``directory``, and return the exit code."""
    try:
        from zray.dashboard.server import serve
    except ModuleNotFoundError as missing:
        if (missing.name or "zray").startswith("zray"):
            raise
        raise errors.ClusterError(
            f"the dashboard needs {missing.name}, which is not installed: pip install"
            " prometheus-client starlette uvicorn"
        ) from None
    serve(directory, on_listening=lambda address: print(address, flush=True), **options)
    return 0
