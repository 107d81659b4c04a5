"""Exposes an object of this program as an actor whose worker is the program itself.

actors/embedded/service.py runs the calls. The node never stops or restarts such a worker.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from zray import errors
from zray.actor import ActorClass, ActorHandle, ClassInfo
from zray.client.core_worker import CoreWorker
from zray.options.table import ActorOptions
from zray.protocol.method_names import DISCONNECT_HOOK
from zray.protocol.replicas import replica_name, replica_namespace
from zray.protocol.specs import ActorSpec, Lifecycle, MethodSpec
from zray.refs import ObjectRef

if TYPE_CHECKING:
    from zray.actors.embedded.service import Service

_log = logging.getLogger("zray")


class ServedObject:
    """An object with the arguments of Embedded.serve(), which the constructor checks."""

    def __init__(
        self, name: str, value: Any, *, namespace: str, data_only: bool, replica: bool
    ) -> None:
        options = ActorOptions.parse({"name": name, "namespace": namespace, "num_cpus": 0})
        if not name:
            raise errors.OptionError(
                "serve() needs the name by which others find the object", option="name"
            )
        if type(replica) is not bool:
            raise errors.OptionTypeError(
                f"replica={replica!r}: it must be True or False", option="replica"
            )
        facts, self.methods = _callable_methods(value, options)
        self.name, self.namespace, self.value = name, namespace, value
        self.data_only, self.is_replica, self.is_async = data_only, replica, facts.asynchronous
        self.renewals: dict[Any, Callable[[ActorHandle], None]] = {}
        """The callbacks that restore what belonged to its actor, such as subscriptions."""

    def spec(self, env_vars: dict[str, str]) -> ActorSpec:
        name, namespace = self.name, self.namespace
        if self.is_replica:
            namespace = replica_namespace(namespace, name)
            name = replica_name(name, os.urandom(6).hex())
        spec = ActorOptions.parse({"num_cpus": 0}).spec(
            type(self.value).__name__,
            self.methods,
            is_async=self.is_async,
            namespace=namespace,
            env_vars=env_vars,
        )
        return replace(spec, name=name, isolation="service", data_only=self.data_only)


class ServedObjects:
    """The objects that one session serves.

    Args:
        wake: called from any thread when a served object has work.
    """

    def __init__(self, runtime: CoreWorker, wake: Callable[[], None]) -> None:
        self._runtime = runtime
        self._wake = wake
        self.service: Service | None = None
        """Created for the first object."""
        self._actors: dict[ServedObject, tuple[bytes, bytes]] = {}
        """The actor id and the stand-in class id of each object."""
        self._missing: dict[ServedObject, str] = {}
        """The objects of a lost session that are not served yet, each with the last error."""

    def renewals_of(self, actor: bytes) -> dict[Any, Callable[[ActorHandle], None]] | None:
        return next((each.renewals for each, live in self.live().items() if live == actor), None)

    def _ensure_service(self) -> Service:
        if self.service is None:
            from zray.actors.embedded.service import Service

            self.service = Service(self._runtime, self._wake)
        return self.service

    def serve(self, served: ServedObject) -> ActorHandle:
        """Create an actor for a local object, as Embedded.serve() describes."""
        self._runtime.connection.check_usable()
        if served.is_async:
            loop = asyncio._get_running_loop()
            if loop is None:
                raise errors.OptionError(
                    f"{type(served.value).__name__} has async methods, and no asyncio loop runs"
                    " here: call serve() in a coroutine, or make its methods plain ones",
                    option="value",
                )
            self._ensure_service().run_async_on(loop)
        for ended in self._actors.keys() - self.live().keys():
            del self._actors[ended]
        return self._create(served)

    def _create(self, served: ServedObject) -> ActorHandle:
        runtime, service = self._runtime, self._ensure_service()
        spec = served.spec(runtime.job.env_vars)
        class_id = service.offer(served.value)
        try:
            ref, route = runtime.actors.create(class_id, spec, (), {}, (), Lifecycle())
        except BaseException as error:
            service.withdraw(class_id)
            if isinstance(error, errors.NameTakenError):
                raise errors.NameTakenError(
                    f"the name {served.name!r} is taken in namespace {served.namespace!r}: choose"
                    " another name, stop its holder, or have every program that serves it pass"
                    " replica=True"
                ) from None
            raise
        route.name = served.namespace, served.name  # A replica has its own in its spec.
        handle = ActorHandle(runtime, ref, spec.class_name, served.methods, route)
        service.keep_alive(route.actor, handle)
        self._actors[served] = route.actor, class_id
        return handle

    def live(self) -> dict[ServedObject, bytes]:
        """Return the objects whose actors have not ended, each with its actor's id."""
        service, actors = self.service, list(self._actors.items())
        return {each: ids[0] for each, ids in actors if service and service.is_serving(*ids)}

    # -- reconnecting ----------------------------------------------------------------------------

    def successor(self, runtime: CoreWorker) -> ServedObjects:
        """Return the counterpart for a new session, in which all these objects are missing."""
        successor = ServedObjects(runtime, self._wake)
        successor._missing = dict.fromkeys([*self._missing, *self.live()], "")
        if self.service is not None:
            successor._ensure_service().inherit_loop(self.service)
        return successor

    @property
    def has_missing(self) -> bool:
        return bool(self._missing)

    def serve_missing(self) -> None:
        """Try once to serve each missing object. This waits for the node."""
        for served, reported in list(self._missing.items()):
            try:
                handle = self._create(served)
            except errors.NodeDiedError, errors.NotInitializedError:
                raise
            except errors.ZrayError as error:
                self._missing[served] = str(error)
                if str(error) != reported:
                    _log.warning("zray: cannot serve %r yet, will retry: %s", served.name, error)
            else:
                del self._missing[served]
                for renew in [*served.renewals.values()]:
                    renew(handle)


def _callable_methods(value: Any, options: ActorOptions) -> tuple[ClassInfo, dict[str, MethodSpec]]:
    """Return an object's callable methods: the public ones and __call__.

    Raises OptionError if there are none, or if the value is a class, a handle or a ref.
    """
    if isinstance(value, (type, ActorClass)):
        constructor = (
            f"{value.__name__}.__wrapped__" if isinstance(value, ActorClass) else value.__name__
        )
        raise errors.OptionError(
            f"serve() takes an object, and {value.__name__} is a class: pass {constructor}(...)",
            option="value",
        )
    if isinstance(value, (ActorHandle, ObjectRef)):
        raise errors.OptionError(
            f"serve() takes an object of this program, and {value!r} refers to one in"
            " another process: give that actor a name instead",
            option="value",
        )
    facts = ClassInfo(type(value))
    methods = {
        name: spec
        for name, spec in facts.method_specs(options).items()
        if name in ("__call__", DISCONNECT_HOOK) or not name.startswith("_")
    }
    if not methods:
        raise errors.OptionError(
            f"{type(value).__name__} has no method that others could call: serve() shares those of"
            " its class whose names do not begin with an underscore, and __call__",
            option="value",
        )
    groups = sorted({spec.concurrency_group for spec in methods.values() if spec.concurrency_group})
    if groups:
        raise errors.OptionError(
            f"a program that serves an object has no concurrency groups, and its class names"
            f" {', '.join(groups)}: leave them out",
            option="concurrency_group",
        )
    return facts, methods
