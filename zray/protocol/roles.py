"""The roles of cluster members (docs/internals/threat-model.md).

A member's key determines its role, and a member may claim a less privileged one. peer_messages.py
lists the roles that may send each message.

- A node may send every message.
- A client is the resourceless node of a remote driver. It uses the cluster, but never grants
  workers, runs work or acts for other nodes.
- A gateway calls existing actors and ships no code.
- A caller is not part of the cluster. It is a program in any language that calls the actors which a
  gateway exposes.
"""

import enum


class Role(enum.StrEnum):
    """The privileges that a key grants."""

    NODE = "node"
    CLIENT = "client"
    GATEWAY = "gateway"
    CALLER = "caller"


PEER_ROLES = (Role.NODE, Role.CLIENT, Role.GATEWAY)
"""The roles that may connect to a node."""

_BY_PRIVILEGE = (Role.GATEWAY, Role.CLIENT, Role.NODE)


def may_claim(key: Role, claimed: Role) -> bool:
    """Return whether a key with one role may claim another: its own or a less privileged one."""
    if Role.CALLER in (key, claimed):
        return False  # Callers connect only to gateways.
    return _BY_PRIVILEGE.index(claimed) <= _BY_PRIVILEGE.index(key)
