"""Decides which machine's directory a remote driver or a task means by `durable="DIR"`.

A remote driver's machine runs no actors, so the directory is on a machine of the cluster. A later
run must find that same directory, or fail: it must not begin a new one because a machine is absent.
This module does no I/O. zray/actor/remote_durable.py asks the nodes, and keeps the records.
"""

from collections.abc import Container, Mapping, Sequence
from typing import NamedTuple

from zray.errors import DurabilityError


class Site(NamedTuple):
    """A durable directory on one machine."""

    host: str
    machine_id: str
    path: str
    token: str

    def __str__(self) -> str:
        return f"{self.host}:{self.path}"

    def is_on(self, other: Site | Survey) -> bool:
        return (self.host, self.machine_id) == (other.host, other.machine_id)


class Survey(NamedTuple):
    """The directories that one node has under the name."""

    host: str
    machine_id: str
    python: str
    sites: Mapping[Site, bool]
    """Whether each directory holds the state of any actor, or of the one that was asked for."""

    def for_member(
        self, *, known: Container[str], foreign: Container[str], placed: Container[str]
    ) -> Survey:
        """Return the survey without the directories of other users.

        Args:
            known: the tokens that the member's own records have.
            foreign: the tokens that the records of other members have.
            placed: the paths at which this release or an earlier one puts the member's directory.
        """
        sites = {
            site: has_state
            for site, has_state in self.sites.items()
            if site.token in known or (site.path in placed and site.token not in foreign)
        }
        return self._replace(sites=sites)


class ClusterDirectory(str):
    """A value of `durable=` that a remote driver has resolved, and that any process can use."""

    token: str
    node: bytes

    @classmethod
    def of(cls, site: Site, node: bytes) -> ClusterDirectory:
        directory = cls(site.path)
        directory.token, directory.node = site.token, node
        return directory


def choose_site(
    name: str,
    surveys: Sequence[Survey],
    *,
    own: Site | None,
    own_has_state: bool,
    recorded: Site | None,
    silent: Sequence[str],
) -> Site | None:
    """Return the directory to use, or None if a new one may be created.

    Args:
        name: the value of `durable=`.
        own: the directory of that name on the driver's machine.
        recorded: the directory that an earlier run has used.
        silent: describes the nodes that have not answered.

    Raises:
        DurabilityError: the state may exist where no node can reach it, or it exists twice.
    """
    sites = {site: has_state for each in surveys for site, has_state in each.sites.items()}
    wanted = own if own_has_state else recorded or own
    # Equal tokens mean a shared file system or a copy. The one that was used last is current.
    if matches := [site for site in sites if wanted and site.token == wanted.token]:
        return recorded if recorded in matches else matches[0]
    if silent:
        raise _error(name, f"its state may be on {'; '.join(silent)}. Repair or stop that node")
    if own_has_state:
        raise _error(
            name,
            f"its state is in {own}, which no node can see. Move that directory to the same path"
            " on a node, or choose another directory",
        )
    if recorded is not None and not any(map(recorded.is_on, surveys)):
        raise _error(
            name,
            f"its state is in {recorded}, and no node on that machine takes work. Start one there,"
            " restore the directory on another node, or choose another directory to start over",
        )
    used = {site.token: site for site, has_state in sites.items() if has_state}
    if len(used) > 1:
        places = " and ".join(map(str, used.values()))
        raise _error(name, f"{places} hold different states. Rename all but one")
    return next(iter(used.values()), None)


def choose_actor_site(
    name: str, surveys: Sequence[Survey], *, own: Site, recorded: Site | None, silent: Sequence[str]
) -> Site | None:
    """Return the directory with an actor's state, or None if the actor may start in `own`.

    `own` is on the machine of the task that creates the actor, and has no state of it. The other
    arguments and the errors are those of choose_site().
    """
    holders = [
        each._replace(sites={site: True for site, has_state in each.sites.items() if has_state})
        for each in surveys
    ]
    if recorded is not None and (recorded.is_on(own) or recorded.token == own.token):
        recorded = None  # The state has been deleted.
    is_absent = recorded is not None and not any(map(recorded.is_on, surveys))
    suspects = silent if is_absent else ()
    return choose_site(
        name, holders, own=None, own_has_state=False, recorded=recorded, silent=suspects
    )


def _error(name: str, reason: str) -> DurabilityError:
    return DurabilityError(f"durable={name!r} cannot be used: {reason}", reason=reason)
