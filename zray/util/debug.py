"""log_once(), which Ray's libraries use to rate-limit their log messages."""

import time

_logged_at: dict[str, float] = {}
_interval_s = float("inf")
_is_disabled = False


def log_once(key: str) -> bool:
    """Return True the first time that it is called with this key, and False afterwards."""
    now = time.monotonic()
    if _is_disabled or now - _logged_at.get(key, float("-inf")) < _interval_s:
        return False
    _logged_at[key] = now
    return True


def disable_log_once_globally() -> None:
    """Make log_once() always return False in this process."""
    global _is_disabled
    _is_disabled = True


def enable_periodic_logging() -> None:
    """Make log_once() return True once a minute for each key."""
    global _interval_s
    _interval_s = 60.0


__all__ = ["disable_log_once_globally", "enable_periodic_logging", "log_once"]
