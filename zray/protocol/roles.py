"""Roles of the members of a cluster.

What    A role is that of the key a member shows; whoever shows the key of one may claim a lesser
        one. A node may send all. A client is a node without resources, of a driver elsewhere: it
        uses the cluster and never lends, never runs and never speaks for others. A gateway calls
        the actors that the cluster has, and ships no code. A caller is no part of the cluster: a
        program in any language, which calls what a gateway opens to it.
Never   knows a message: who may send it stands in its row (peer_messages.py).
Spec    docs/explanation/threat-model.md, "Roles".
"""

import enum


class Role(enum.StrEnum):
    """What the holder of a key may do."""

    NODE = "node"
    CLIENT = "client"
    GATEWAY = "gateway"
    CALLER = "caller"


LINKED = (Role.NODE, Role.CLIENT, Role.GATEWAY)
"""Who may connect to a node."""

_RIGHTS = (Role.GATEWAY, Role.CLIENT, Role.NODE)


def may_claim(key: Role, claimed: Role) -> bool:
    """Return whether who shows a key of one role may act in another one: a lesser, or its own."""
    if Role.CALLER in (key, claimed):
        return False  # Nobody is one inside the cluster.
    return _RIGHTS.index(claimed) <= _RIGHTS.index(key)
