"""The actor that starts the coordinator of a group with durable=True after a stop of the cluster.

The cluster revives only journaled actors, and the coordinator is not one.
"""

from zray.actor import ActorClass
from zray.options.table import ActorOptions

from .coordinator import GroupSpec, GroupUpgrade
from .views import REVIVER_SUFFIX


class GroupReviver:
    """A durable copy of a group's spec. `coordinator_class` has get_if_exists set."""

    def __init__(self, coordinator_class: ActorClass, spec: GroupSpec) -> None:
        self.redefine(coordinator_class, spec)

    def __zray_start__(self) -> None:
        self._coordinator_class.remote(self._spec)

    def redefine(self, coordinator_class: ActorClass, spec: GroupSpec) -> None:
        self._coordinator_class, self._spec = coordinator_class, spec

    def set_upgrade(self, upgrade: GroupUpgrade) -> None:
        self._spec = self._spec._replace(upgrade=upgrade)

    def set_size(self, size: int) -> None:
        self._spec = self._spec._replace(size=size)


def reviver_class(spec: GroupSpec) -> ActorClass:
    members = spec.member_class._options
    options = {
        "name": spec.name + REVIVER_SUFFIX,
        "namespace": spec.namespace,
        "get_if_exists": True,
        "lifetime": "detached",
        "num_cpus": 0,
        "recovery": "state",
        "durable": True,
        "survives": members.survives,
        "runtime_env": members.runtime_env,
    }
    return ActorClass(GroupReviver, ActorOptions.parse(options))
