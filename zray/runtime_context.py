"""Re-exports the runtime context under Ray's import path."""

from zray.context import RuntimeContext, get_runtime_context

__all__ = ["RuntimeContext", "get_runtime_context"]
