"""The methods of an exported ActorGroup, whose calls go to the least busy member.

A target is tied to one view of the group. The gateway treats an outdated view like a dead actor,
and looks the name up again in its thread, so the event loop never waits for the coordinator.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from zray.actor import ActorHandle, ActorMethod
from zray.groups.views import Membership, least_busy
from zray.protocol.specs import GROUP_CLASS_PREFIX

if TYPE_CHECKING:
    from zray.groups.coordinator import View


class GroupTarget(NamedTuple):
    """One method of a group."""

    view: View
    name: str

    def choose(self) -> ActorMethod:
        (member,) = least_busy(self.view)
        if self.name not in member._specs:  # An upgrade has removed it from some members.
            member = self.view.members[-1]
        method: ActorMethod = getattr(member, self.name)
        return method

    @property
    def handles(self) -> Sequence[ActorHandle]:
        return self.view.members

    @property
    def is_outdated(self) -> bool:
        client = self.view.outdated.client
        return self.view.outdated.key in client.results or client.connection.node_died is not None


def methods_of(handle: ActorHandle) -> dict[str, Any]:
    """Return the methods of the actor or the group that holds a name. This may wait."""
    if not handle._class_name.startswith(GROUP_CLASS_PREFIX):
        return {name: getattr(handle, name) for name in handle._specs}
    membership = Membership(handle, None, ())
    membership.choose(least_busy)  # If all members are dead, this waits for a replacement.
    view = membership.fetch([])  # An upgrade does not outdate the cached view.
    return {name: GroupTarget(view, name) for name in membership.methods}
