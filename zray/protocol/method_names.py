"""The name of an actor's method on the wire, read for people.

What    A name, "name@group", or packed [name, group, options of the call], perhaps with the mark of
        a call that may come again (zray/actors/replay/idempotency_keys.py).
Never   believes a stranger: brokers/peers/authorization.py checks what gateways say.
"""

from typing import Any

from .packing import unpackb


def group_of(method: Any) -> str:
    """Return the concurrency group that a call names; "": the default one, or the method's own."""
    return str(unpackb(method)[1] if isinstance(method, bytes) else method.partition("@")[2])


def name_of(method: Any) -> str:
    """Return the name of a method, whatever else its wire name has in it."""
    name = unpackb(method)[0] if isinstance(method, bytes) else method.partition("@")[0]
    return str(name)
