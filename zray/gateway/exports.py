"""The actors and methods that the gateway exports, and which members may call them.

A target is "actor.method", split at the last dot, or "actor" for the actor's __call__. For
KeyedActors, the actor is "name[KEY]" with the key in JSON. A target may end with options in the
form of a URL's query: "?timeout=SECONDS&request_id=ID".
"""

import math
import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple
from urllib.parse import unquote_to_bytes

from zray.errors import OptionError
from zray.protocol import knobs

CALL = "__call__"
_QUERY = re.compile(rb"\?(timeout|request_id)=.*", re.DOTALL)
_EXCERPT_LEN_MAX = knobs.counts(100)
"""The length of a client's text that an error or a log line quotes."""


class CallOptions(NamedTuple):
    """The options at the end of a target."""

    timeout_s: float | None = None
    request_id: str | None = None


class Exports:
    """The allowlist of a gateway.

    Args:
        names: "actor" exports all public methods of an actor, and "actor.method" exports one.
        allowed: the subset that each member may call. An unlisted member may call all exports.

    Raises OptionError if a name cannot be called, or is allowed but not exported.
    """

    def __init__(
        self, names: Iterable[str], allowed: Mapping[str, Iterable[str]] | None = None
    ) -> None:
        self._names = frozenset(names)
        self._allowed = {
            member_name: frozenset(targets) for member_name, targets in (allowed or {}).items()
        }
        for name in self._names:
            actor, method = split_target(name)
            if not actor or not _is_public(method):
                raise OptionError(
                    f"{name!r} can't be exported: give an actor's name, or ACTOR.METHOD with a"
                    " method that does not begin with _",
                    option="export",
                )
        for member, targets in self._allowed.items():
            for name in targets:
                if name not in self._names and split_target(name)[0] not in self._names:
                    raise OptionError(
                        f"{name!r} is allowed to {member!r} and not exported: export it as well",
                        option="allow",
                    )

    def denial_reason(self, member: str, actor: str, method: str) -> str:
        """Return why a member may not call a method, or "". The text is only for the log."""
        candidates = {actor, f"{actor}.{method}"}
        if not _is_public(method):
            return "methods that begin with _ are not for clients"
        if not candidates & self._names:
            return "it is not exported"
        if member in self._allowed and not candidates & self._allowed[member]:
            return f"it is not allowed to {member!r}"
        return ""


def split_target(target: str) -> tuple[str, str]:
    actor, dot, method = target.rpartition(".")
    return (actor, method) if dot else (target, CALL)


def split_key(target: str) -> tuple[str, str, str | None]:
    """Return the name, the method and the key of a target such as 'carts["ann"].add'."""
    actor, method = (target, CALL) if target.endswith("]") else split_target(target)
    name, bracket, key = actor.partition("[")
    return (name, method, key[:-1]) if bracket and key.endswith("]") else (actor, method, None)


def excerpt[Text: (bytes, str)](text: Text) -> Text:
    """Return a client's text for an error or a log line, with an ellipsis if it is too long."""
    if len(text) <= _EXCERPT_LEN_MAX:
        return text
    knobs.reached("_EXCERPT_LEN_MAX")
    if isinstance(text, bytes):
        return text[:_EXCERPT_LEN_MAX] + b"..."
    return text[:_EXCERPT_LEN_MAX] + "..."


def split_options(target: bytes) -> tuple[bytes, CallOptions]:
    """Return a target without its options, and those. Raise OptionError if one is invalid."""
    tail = target.rfind(b"]") + 1  # A key may contain the text of a query.
    if (query := _QUERY.search(target, tail)) is None:
        return target, CallOptions()
    given: dict[bytes, bytes] = {}
    for part in query[0][1:].split(b"&"):
        name, _equals, text = part.partition(b"=")
        if name not in (b"timeout", b"request_id") or name in given:
            shown = excerpt(name).decode(errors="replace")
            raise OptionError(
                f"{shown!r} is unknown or repeated: a target takes timeout and request_id, each"
                " once. Percent-encode a value that has & or ]",
                option=shown,
            )
        given[name] = text
    return target[: query.start()], CallOptions(
        _seconds(given[b"timeout"]) if b"timeout" in given else None,
        _request_id(given[b"request_id"]) if b"request_id" in given else None,
    )


def _request_id(text: bytes) -> str:
    if _QUERY.search(text):  # The call would otherwise lose its deadline without notice.
        raise OptionError("request_id has a second ?: join the options with &", option="request_id")
    try:
        if request_id := unquote_to_bytes(text).decode():
            return request_id
    except UnicodeDecodeError:
        pass
    raise OptionError("request_id must be UTF-8 text, and not empty", option="request_id")


def _seconds(text: bytes) -> float:
    try:
        timeout_s = float(text)
    except ValueError:
        timeout_s = math.nan
    if not 0 <= timeout_s < math.inf:
        raise OptionError(
            f"timeout={excerpt(text).decode(errors='replace')}: give seconds, as in ?timeout=0.2",
            option="timeout",
        )
    return timeout_s


def _is_public(method: str) -> bool:
    return method == CALL or (method != "" and not method.startswith("_"))
