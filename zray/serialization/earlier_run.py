"""Tells the topics, groups and handles that are being unpickled that an earlier run stored them.

Their actor ids are then outdated, and so is the namespace of a job that has named none.
"""

import contextlib
import threading
from collections.abc import Generator

from zray.protocol.specs import is_anonymous

from . import sources


class _State(threading.local):
    is_earlier = has_new_job = False


_state = _State()


@contextlib.contextmanager
def loading(*, is_earlier: bool = True, has_new_job: bool = True) -> Generator[None]:
    """Load the values of an earlier run. An actor that its cluster revives keeps its job."""
    outer = _state.is_earlier, _state.has_new_job
    _state.is_earlier, _state.has_new_job = is_earlier, is_earlier and has_new_job
    try:
        yield
    finally:
        _state.is_earlier, _state.has_new_job = outer


def is_loading() -> bool:
    return _state.is_earlier


def current_namespace(stored: str) -> str:
    runtime = sources.current_runtime() if _state.has_new_job and is_anonymous(stored) else None
    return stored if runtime is None else str(runtime.job.namespace)
