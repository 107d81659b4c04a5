"""Reads the state of classes in pickles that earlier releases have stored."""

from __future__ import annotations

from typing import Any

from .class_state import set_class_state


def _comes(cls: type[Any], state: tuple[Any, Any]) -> None:  # pyright: ignore[reportUnusedFunction]
    setter, (attributes, slots) = state
    set_class_state(cls, (attributes, slots, setter, (), True))
