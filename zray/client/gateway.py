"""The CoreWorker of a driver that holds a gateway's key: it may only call actors, with plain data.

Arguments are encoded so that no receiver unpickles them (zray/serialization/safe_codec.py). Any
operation that would send code, or create or kill something, is refused here so that the program
gets a clear error. The nodes check again, because they do not trust this process
(docs/internals/threat-model.md, "Roles").
"""

from collections.abc import Sequence
from typing import Any, NoReturn

from zray import errors
from zray.client.actor_client import ActorClient
from zray.client.core_worker import CoreWorker
from zray.client.data_calls import check_size
from zray.client.function_table import FunctionTable
from zray.client.rpc import RpcClient
from zray.protocol import messages
from zray.protocol.method_names import MethodField
from zray.protocol.specs import ActorSpec
from zray.session.routes import ActorRoute

_KV_READS = frozenset(("get", "exists", "keys"))


class _ReadOnlyRpc(RpcClient):
    def request(self, rpc: messages.Rpc) -> Any:
        if isinstance(rpc, messages.Kv) and rpc.op not in _KV_READS:
            _refuse(f"kv.{rpc.op}() would change the cluster's table")
        if isinstance(rpc, messages.KillActor):
            _refuse("zray.kill() would end an actor")
        return super().request(rpc)


class _NoFunctions(FunctionTable):
    def export(self, code: Any, modules: Sequence[str] = ()) -> NoReturn:
        name = getattr(code, "__qualname__", repr(code))
        _refuse(f"{name} would be sent to the cluster as code")

    def put(self, digest: bytes, data: bytes) -> None:
        """Keep source text in this process."""

    def store(self, digest: bytes, data: bytes, refs: Sequence[Any] = ()) -> None:
        """Keep files in this process."""


class _DataOnlyActors(ActorClient):
    sends_data_only = True
    call = ActorClient.call_with_data

    def create(self, class_id: bytes, spec: ActorSpec, *_args: Any, **_kwargs: Any) -> NoReturn:
        """Refuse to serve an object. Other actors already fail when their class is exported."""
        _refuse(f"{spec.class_name} would be an actor")

    def call_packed(
        self, route: ActorRoute, method: MethodField, returns: int, data: bytes, **rest: Any
    ) -> int:
        """Send the data inline, because the cluster accepts no objects from a gateway."""
        check_size(data)
        return self.call_encoded(route, method, returns, data, may_flush=False, **rest)


class GatewayCoreWorker(CoreWorker):
    """A driver that may call actors and may not send code."""

    rpc_type = _ReadOnlyRpc
    functions_type = _NoFunctions
    actors_type = _DataOnlyActors


def _refuse(operation: str) -> NoReturn:
    raise errors.SecurityError(
        f"{operation}, and this program has the key of a gateway, which can only call"
        " existing actors (zray.get_actor) with plain data. Use a client key instead"
    )
