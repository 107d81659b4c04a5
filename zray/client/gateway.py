"""The runtime of a driver with a gateway's key: it calls the actors of a cluster, with data.

What    Calls carry their arguments in a form that no reader unpickles
        (zray/serialization/safe_codec.py), and whatever would ship code, make or end something is
        refused here, where the program reads why. The nodes of the cluster look again: they do not
        trust this file.
Never   pickles anything that leaves; results come back as the cluster's workers have made them.
Spec    docs/explanation/threat-model.md, "Roles".
"""

from __future__ import annotations

from typing import Any, NoReturn

from zray import errors
from zray.client.core_worker import Runtime
from zray.client.data_calls import check_size
from zray.protocol import messages
from zray.protocol.specs import ActorSpec
from zray.session.routes import ActorRoute

_KV_READS = frozenset(("get", "exists", "keys"))


class GatewayRuntime(Runtime):
    """A connected driver that may call, and may not ship code."""

    def export(self, code: Any) -> tuple[bytes, list[Any]]:
        """Refuse: functions and classes are code."""
        name = getattr(code, "__qualname__", repr(code))
        _refuse(f"{name} would be sent to the cluster as code")

    def put_code(self, identity: bytes, data: bytes) -> None:
        """Send no source either."""

    def create_actor(
        self,
        class_id: bytes,
        details: ActorSpec,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        keep: object,
    ) -> NoReturn:
        """Refuse to serve an object: other actors are refused with their classes."""
        _refuse(f"{details['class']} would be an actor")

    sends_data_only = True
    call_actor = Runtime.call_with_data

    def call_packed(
        self, route: ActorRoute, method: str | bytes, returns: int, data: bytes, **rest: Any
    ) -> int:
        """Call an actor with data: in the message, since its node takes no objects of ours."""
        check_size(data)
        return self._send_call(route, method, returns, data, leaves=False, **rest)

    def request(self, kind: int, *fields: Any) -> Any:
        """Ask the node, unless it is for a change."""
        if kind == messages.KV and fields[0] not in _KV_READS:
            _refuse(f"kv.{fields[0]}() would change the cluster's table")
        if kind == messages.KILL_ACTOR:
            _refuse("zray.kill() would end an actor")
        return super().request(kind, *fields)


def _refuse(what: str) -> NoReturn:
    raise errors.SecurityError(
        f"{what}, and this program has the key of a gateway: it may call the actors that the"
        " cluster has (zray.get_actor), with data. Use the key of a client for more"
    )
