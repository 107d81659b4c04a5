"""Replies to FIND_CODE with the entries of the function table that this process still needs.

A process keeps pickles in many places: results that nobody has read, queued calls, timers, replies
for deduplication, messages of topics. A list of those places would miss the next one, so the search
traces all of zray's own objects, as a conservative garbage collector does. It follows containers
and instances of zray's classes, and stops at the user's objects: their classes are loaded, and are
uploaded again when they are sent.

brokers/handlers/code_collector.py describes the whole cycle.
"""

import contextlib
import gc
import logging
import threading
from collections.abc import Iterable
from functools import partial
from queue import Queue, SimpleQueue
from types import MethodType
from typing import TYPE_CHECKING, Any

from zray.errors import ZrayError
from zray.protocol import messages
from zray.protocol.code_ids import CODE_ID_BYTES, ids_in_pickle, ids_in_text
from zray.serialization import class_cache, stored_code
from zray.serialization.containers import CONTAINERS

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker

_log = logging.getLogger("zray")

_CONTAINERS = (*CONTAINERS, partial, MethodType, Queue, SimpleQueue)


def install(runtime: CoreWorker) -> None:
    """Register the handler of FIND_CODE."""

    def on_request(message: messages.FindCode) -> None:
        if runtime.hooks.embedding is not None:
            _answer(runtime, message)  # An embedded driver starts no threads.
            return
        try:  # The search of a million results takes seconds, and the I/O thread must go on.
            threading.Thread(None, _answer, "zray-code", (runtime, message), daemon=True).start()
        except RuntimeError:
            _answer(runtime, message)

    runtime.connection.control_handlers[messages.FindCode] = on_request


def _answer(runtime: CoreWorker, message: messages.FindCode) -> None:
    needed = asked = set(message.code)
    try:
        named = named_by_process(runtime)
        if message.search is messages.CodeSearch.FINAL:
            needed = asked - runtime.functions.forget_unless_used(asked - named)
            stored_code.forget(asked - needed, named)
            class_cache.forget(asked - needed)
        else:
            needed = asked & (named | runtime.functions.begin_watching(asked))
    except Exception:  # The node waits for the reply, which now keeps all the code.
        _log.exception("zray: the search for unused code has failed")
    with contextlib.suppress(ZrayError):  # The session may have ended meanwhile.
        runtime.sender.notify(messages.CodeFound(message.request, sorted(needed)))


def named_by_process(runtime: CoreWorker) -> set[bytes]:
    """Return the ids in everything that zray keeps in this process (any thread)."""
    return named_by([runtime, *runtime.functions.holders()])


def named_by(roots: Iterable[Any]) -> set[bytes]:
    """Return the ids in the bytes and texts that zray's own objects lead to from these roots."""
    named: set[bytes] = set()
    seen: dict[int, Any] = {}  # It keeps the objects alive, so that no id() is reused.
    stack = list(roots)
    while stack:
        value = stack.pop()
        kind = type(value)
        if kind is bytes and len(value) == CODE_ID_BYTES:
            named.add(value)
        elif kind is bytes or kind is bytearray:
            named.update(ids_in_pickle(value))
        elif kind is str:
            named.update(ids_in_text(value))
        elif id(value) not in seen and (referents := _referents(value, kind)):
            seen[id(value)] = value
            stack += referents
    return named


def _referents(value: Any, kind: type[Any]) -> list[Any]:
    """Return what a container or one of zray's objects refers to, without running its code."""
    if kind is memoryview:  # The node searches the views of its store.
        return [base for buffer in gc.get_referents(value) for base in gc.get_referents(buffer)]
    if not (issubclass(kind, _CONTAINERS) or _is_traced(kind)):
        return []
    # The garbage collector does not see into some of msgspec's records.
    return gc.get_referents(value) or [
        getattr(value, name, None) for name in getattr(kind, "__struct_fields__", ())
    ]


def _is_traced(kind: type[Any]) -> bool:
    """Return whether a class is zray's, and not a cache that needs none of the code it lists."""
    return str(kind.__module__).partition(".")[0] == "zray" and not hasattr(kind, "is_code_cache")
