"""Re-exports inspect_serializability() under Ray's import path."""

from __future__ import annotations

from zray.serialization.inspect import inspect_serializability

__all__ = ["inspect_serializability"]
