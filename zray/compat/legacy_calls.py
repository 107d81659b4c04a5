"""The calls to keys in the form of release 0.2: call(key, method, *args) and delete(key).

Its journals have such calls as unfinished calls, as timers, and in the deduplication tables of
their receivers. A call that runs again must therefore repeat its own calls in that form.
"""

from collections.abc import Callable, Sequence
from typing import Any

from msgspec.structs import replace

from zray.protocol.method_names import (
    DELETE_KEY,
    CallTarget,
    MethodField,
    method_field,
    name_of,
    options_of,
)

CALL_BY_NAME = "__zray_call__"
"""The system method of a key that calls the method which its second argument names."""
RETIRED_CALL = "add_subscription"
"""The call to a shard that subscribe() made in release 0.3. A repeated attempt leaves it out."""
_NAMES = {"call": CALL_BY_NAME, "delete": DELETE_KEY}


def old_form(method: MethodField) -> tuple[MethodField, tuple[Any, ...]]:
    """Return the method field and the leading arguments of an outgoing call in the old form."""
    options = options_of(method)
    if (key := options.pop("key", None)) is None:
        return method, ()
    if (name := name_of(method)) == DELETE_KEY:
        return method_field("delete", "", options), (key,)
    return method_field("call", "", options), (key, name)


def is_old_form(target: CallTarget) -> bool:
    """Return whether a call to a shard has its key as the first argument."""
    return target.key is None and target.name in _NAMES


def current_target(target: CallTarget, load_arguments: Callable[[], Sequence[Any]]) -> CallTarget:
    """Return the target of a call in the old form. Its address stays, for deduplication."""
    try:
        key = load_arguments()[0]
    except Exception:  # The call raises it again when it runs.
        key = b"\xc0"
    if not isinstance(key, bytes):
        return target
    name = _NAMES[target.name]
    return replace(target, name=name, key=key, method=method_field(name, "", target.options))


def called_key(name: str, args: Sequence[Any]) -> bytes | None:
    """Return the key that a timer calls in the old form, if it does."""
    return args[0] if name == "call" and args and isinstance(args[0], bytes) else None
