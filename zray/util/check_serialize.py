"""Re-exports inspect_serializability() under Ray's import path."""

from zray.serialization.inspect import inspect_serializability

__all__ = ["inspect_serializability"]
