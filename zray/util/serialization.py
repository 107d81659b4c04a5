"""Re-exports register_serializer() and deregister_serializer() under Ray's import path."""

from zray.serialization.reducers import deregister_serializer, register_serializer

__all__ = ["deregister_serializer", "register_serializer"]
