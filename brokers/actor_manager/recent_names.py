"""Remembers the latest named actors of this node, to explain why get_actor() finds none."""

from collections import OrderedDict
from collections.abc import Mapping

from zray.protocol import knobs
from zray.protocol.ids import ActorId

_NAMES_MAX = knobs.counts(1000)
"""The actor names that are remembered. get_actor() gives no reason why an older one is gone."""
_NAMESPACES_MAX = knobs.counts(8)
"""The namespaces that are remembered for each name."""


class RecentNames:
    """A bounded index of living and dead actors by name and namespace."""

    def __init__(self) -> None:
        self._names: OrderedDict[str, OrderedDict[str, ActorId]] = OrderedDict()

    def add(self, name: str, namespace: str, actor: ActorId) -> None:
        """Record the new holder of a name, and evict the oldest entries."""
        holders = self._names[name] = self._names.pop(name, OrderedDict())
        holders.pop(namespace, None)
        holders[namespace] = actor
        if len(holders) > _NAMESPACES_MAX:
            knobs.reached("_NAMESPACES_MAX")
            holders.popitem(last=False)
        if len(self._names) > _NAMES_MAX:
            knobs.reached("_NAMES_MAX")
            self._names.popitem(last=False)

    def holders(self, name: str) -> Mapping[str, ActorId]:
        """Return the last holder of a name in each namespace, oldest first."""
        return self._names.get(name, {})
