"""Re-exports register_serializer() and deregister_serializer() under Ray's import path."""

from __future__ import annotations

from zray.serialization.reducers import deregister_serializer, register_serializer

__all__ = ["deregister_serializer", "register_serializer"]
