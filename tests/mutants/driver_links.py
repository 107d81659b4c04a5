"""Faults in the links between remote drivers."""

from tests.mutants.fault import Fault

_LINKS = "tests/zray/net/test_peer_links.py -k "
_SCENARIOS = "tests/sim/test_remote_drivers.py -k "

DRIVER_LINKS = (
    Fault(
        "driver links: a gateway counts as a client",
        "zray/net/link_routes.py",
        "is_gateway = sender.role is Role.GATEWAY",
        "is_gateway = False",
        _LINKS + "name_and_role",
    ),
    Fault(
        "driver links: a sender may use any id",
        "zray/net/link_routes.py",
        " or prefix[packets.SOURCE_AT] != sender.peer",
        "",
        _LINKS + "name_and_role",
    ),
    Fault(
        "driver links: a node forwards for a driver that it has not admitted",
        "zray/net/link_routes.py",
        " or back not in self.drivers",
        "",
        _LINKS + "not_admitted",
    ),
    Fault(
        "driver links: a second member takes a name",
        "zray/net/peer_inbox.py",
        "all(each.sender.member == sender.member for each in others)",
        "True",
        _LINKS + "take_a_drivers_name",
    ),
    Fault(
        "driver links: a keepalive on another route hides a dead one",
        "zray/net/peer_links.py",
        "self._is_between_drivers(link) and number != _ECHO",
        "False",
        _SCENARIOS + "leaves_a_forwarding",
    ),
    Fault(
        "driver links: an owner without a row counts as dead",
        "brokers/actor_manager/subscriptions.py",
        "self._local.membership.may_be_new_driver(node_of(actor))",
        "False",
        _SCENARIOS + "table_lags",
    ),
)
