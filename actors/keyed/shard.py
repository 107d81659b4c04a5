"""One shard of KeyedActors, as an actor with recovery="state". shard_store.py has its state."""

from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from zray.protocol.method_names import SHARD_CODE, SHARD_SUFFIX
from zray.serialization import bindings
from zray.serialization.module_sources import CLASS_SOURCE, SCRIPT, imported
from zray.topics.subscriptions import Row

from ..recovery.state_store import HasStore
from .shard_store import ShardStore
from .subscriptions import subscriber_of

INDEPENDENT_OF_KEYS = frozenset(
    {"shard_count", "interleave_option", "request_ttl_option", "code_checksums", SHARD_CODE}
)
"""The methods of Shard that may overtake the calls of all keys."""
KEY_IN_ARGUMENTS: dict[str, Callable[[Sequence[Any]], bytes]] = {
    "__zray_subscribe__": lambda arguments: subscriber_of(Row(*arguments[2])),
    "__zray_unsubscribe__": lambda arguments: arguments[2],
}
"""Those that concern one key, and how to find it."""


def shard_class(
    cls: type, interleave: bool | None = None, request_ttl: float | None = None
) -> type:
    """Return the actor class of the shards for the instances of `cls`."""
    attributes: dict[str, Any] = {"instance_class": cls, "interleave": interleave}
    attributes |= {"__module__": __name__, "has_declarations": True}
    if request_ttl is not None:
        attributes["request_ttl"] = request_ttl
    return type(cls.__name__ + SHARD_SUFFIX, (Shard,), attributes)


class Shard(HasStore):
    """The pickled part of a shard's state, and the methods that are called without a key."""

    instance_class: ClassVar[type]
    interleave: ClassVar[bool | None] = None
    request_ttl: ClassVar[float] = 86_400.0
    has_declarations: ClassVar[bool] = False
    """Whether its keys must declare their transient attributes and their stop. The classes that
    release 0.6 has stored lack this attribute."""
    __zray_transient__ = ("store",)
    store: ShardStore

    def __init__(self, count: int) -> None:
        self.__setstate__([count, {}, {}])

    def __getstate__(self) -> Any:
        # The journal has the rows in ROWS records.
        return [self._count, None, {} if self.store.refs.is_in_ledger else self._live]

    def __setstate__(self, state: Any) -> None:
        if isinstance(state, dict):  # The migrator converts these attributes.
            vars(self).update(state)
        else:
            self._count, self._rows, self._live = state

    def __zray_start__(self) -> None:
        self.store = self._open_store()  # pyright: ignore[reportIncompatibleVariableOverride]

    def _open_store(self, *, must_exist: bool = False) -> ShardStore:
        return ShardStore(self.instance_class, self._rows, self._live, must_exist=must_exist)

    def __ray_shutdown__(self) -> None:
        self.store.close()

    # -- For callers. Stored calls have these names. ---------------------------------------------

    def __zray_code__(self) -> dict[str, bytes]:
        """Return the fingerprint of each source file that this incarnation runs."""
        assert self.store.executor is not None
        version = self.store.executor.instance.version
        sources = {**imported.known, SCRIPT: version.script if version else None}
        sources[CLASS_SOURCE] = sources.get(self.instance_class.__module__)
        return {name: each.fingerprint for name, each in sources.items() if each is not None}

    def code_checksums(self) -> set[int]:
        return bindings.code_checksums(self.instance_class)

    def __zray_subscribe__(self, name: str, namespace: str, fields: list[Any]) -> list[bytes]:
        return self.store.subscriptions.subscribe(name, namespace, fields)

    def __zray_unsubscribe__(
        self, name: str, namespace: str, key: bytes, method: str, prefix: bytes | None
    ) -> bool:
        return self.store.subscriptions.unsubscribe(name, namespace, key, method, prefix)

    def add_subscription(self, _key: bytes, _stem: bytes) -> None:
        """Ignore a stored call of release 0.3. Its caller runs again, and subscribes then."""

    def shard_count(self) -> int:
        count: int = self._count
        return count

    def interleave_option(self) -> bool | None:
        return self.interleave

    def request_ttl_option(self) -> float:
        return self.request_ttl

    def keys(self) -> list[bytes]:
        """Return the keys that have an instance, or a call that creates one."""
        assert self.store.executor is not None
        return [*{*self.store.stored_keys(), *self.store.executor.busy_keys()}]
