"""log_once(), which Ray's libraries use to rate-limit their log messages."""

from __future__ import annotations

import time

_said: dict[str, float] = {}
_again_after_s = float("inf")
_is_off = False


def log_once(key: str) -> bool:
    """Return True the first time that it is called with this key, and False afterwards."""
    now = time.monotonic()
    if _is_off or now - _said.get(key, float("-inf")) < _again_after_s:
        return False
    _said[key] = now
    return True


def disable_log_once_globally() -> None:
    """Make log_once() always return False in this process."""
    global _is_off
    _is_off = True


def enable_periodic_logging() -> None:
    """Make log_once() return True once a minute for each key."""
    global _again_after_s
    _again_after_s = 60.0


__all__ = ["disable_log_once_globally", "enable_periodic_logging", "log_once"]
