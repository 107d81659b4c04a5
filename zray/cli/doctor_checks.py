"""Turns facts about ports, keys and nodes into the findings of `zray-node doctor`.

The functions are pure; doctor_network.py gathers the facts.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations

from zray.protocol import knobs
from zray.protocol.sizes import first_items

OK, WARNING, FAILURE = "ok", "warning", "failure"

CLOCK_AHEAD_S = 0.5
"""Beyond this clock skew, the timelines and logs of several nodes show events out of order."""

_DAY_S = 86400
_NAMES_MAX = knobs.counts(8)
"""The number of nodes that are listed by name. The rest are counted."""


@dataclass(frozen=True, slots=True)
class Finding:
    """One line of the report. Its fields are keys of the --json output."""

    check: str
    level: str
    found: str
    advice: str = ""


# -- ports ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PortFacts:
    """One of the TCP ports that a node with these settings would open.

    Args:
        setting: "port", "bulk_port" or "direct_port".
        number: the port, or 0 for any.
        bind_error: why it cannot be bound; "" if it can, or if a node of this user has it.
        holder: the directory of this user's node that listens there, or "".
        advertised: the advertised address, if it differs from the bound one.
        echo_error: why connections to that address do not arrive; "" if they do or were not tried.
    """

    setting: str
    host: str
    number: int
    bind_error: str = ""
    holder: str = ""
    advertised: str = ""
    echo_error: str = ""

    @property
    def option(self) -> str:
        return f"--{self.setting.replace('_', '-')}"


@dataclass(frozen=True, slots=True)
class JoinFacts:
    """A node that this one is to join.

    Args:
        address: "HOST:PORT".
        is_local: whether it is on this host.
        error: why the handshake failed; "" if it succeeded, None if there was no key to try.
    """

    address: str
    is_local: bool
    error: str | None


def judge_ports(ports: Sequence[PortFacts]) -> Iterator[Finding]:
    """Report whether a node could open each port and be reached there."""
    for port in ports:
        label = f"{port.host}, {'any that is free' if not port.number else port.number}"
        if port.bind_error:
            yield Finding(
                port.setting,
                FAILURE,
                f"{label}: {port.bind_error}",
                f"choose another one with {port.option}, or stop the program that has it (see ss"
                " -ltnp); --host must be an address of this machine, and --advertise is"
                " the address that others dial",
            )
        elif port.holder:
            yield Finding(port.setting, OK, f"{label}: the node in {port.holder} has it")
        elif port.echo_error:
            yield Finding(
                port.setting,
                WARNING,
                f"{label}: a connection from here to {port.advertised} does not arrive:"
                f" {port.echo_error}",
                "other nodes dial that address: forward it here (NAT, firewall), or name"
                " another one with --advertise and --bulk-advertise; some routers forward"
                " only connections from outside",
            )
        else:
            suffix = f", reached by {port.advertised}" if port.advertised else ""
            yield Finding(port.setting, OK, f"{label}{' is free' if port.number else ''}{suffix}")
    for first, second in combinations(ports, 2):
        if first.number and first.number == second.number:
            yield Finding(
                second.setting,
                FAILURE,
                f"{first.option} and {second.option} are both {first.number}",
                f"each port needs its own number: give {second.option} another one, or omit it",
            )


def judge_host(host: str, joins: Sequence[JoinFacts]) -> Iterator[Finding]:
    """Report a node that binds loopback but is to join a node on another host."""
    remote = [each.address for each in joins if not each.is_local]
    if remote:
        yield Finding(
            "host",
            FAILURE,
            f"{host} is reachable only from this machine, and {remote[0]} is on another one",
            "leave --host out, or name the address at which the others reach this machine",
        )


def judge_joins(joins: Sequence[JoinFacts]) -> Iterator[Finding]:
    """Report whether the nodes to join answer and accept this node's key."""
    for join in joins:
        if join.error is None:
            yield Finding(
                "join",
                WARNING,
                f"{join.address} was not tried: there is no key to present",
                "create keys on the head (`zray-node keys issue`), and name their"
                " directory with --keys",
            )
        elif join.error:
            yield Finding(
                "join",
                FAILURE,
                f"cannot join the node at {join.address}: {join.error}",
                "compare the address with the output of `zray-node start --head`; check on"
                " that machine that the node runs (`zray-node status`) and which keys are"
                " valid (`zray-node keys list`); open its ports in the firewall",
            )
        else:
            yield Finding("join", OK, f"the node at {join.address} answers, and would let us in")


# -- keys ----------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class OwnKey:
    """The state of a key directory's keys for one role.

    Args:
        state: the active key's state in the ACL, or "" if it is not listed.
        age_s: the time since the active key was listed.
        waiting: the number of newer valid keys in the directory that are not active yet.
        missing_secrets: the number of the member's newer valid keys that are not in the directory.
        older: the number of the member's older keys that are still valid.
    """

    role: str
    member: str
    state: str
    age_s: float = 0.0
    waiting: int = 0
    missing_secrets: int = 0
    older: int = 0


@dataclass(frozen=True, slots=True)
class KeyFacts:
    """The state of a key directory.

    Args:
        directory: its path, or "" for a cluster without keys.
        error: why the keys, or running without keys, will not work.
        is_missing: whether the key file is absent.
        will_create: whether a head that starts here would create the keys.
        own: an entry for each role with a secret key.
    """

    directory: str
    error: str = ""
    is_missing: bool = False
    will_create: bool = False
    own: tuple[OwnKey, ...] = ()
    is_authority: bool = False


def judge_keys(keys: KeyFacts) -> Iterator[Finding]:
    """Report whether the keys are usable, and the next step of any rotation in progress."""
    if not keys.directory and not keys.error:
        yield Finding("keys", OK, "none: this machine only, and open to all of its users")
    elif keys.is_missing and keys.will_create:
        yield Finding("keys", OK, f"none in {keys.directory}: the head creates them when it starts")
    elif keys.error:
        yield Finding("keys", FAILURE, keys.error)
    else:
        for own in keys.own:
            yield _judge_own(keys, own)


def _judge_own(keys: KeyFacts, own: OwnKey) -> Finding:
    name = f"{own.role} key of {own.member} in {keys.directory}"
    check = f"{own.role} key"
    issue = f"on the head: zray-node keys issue {own.member} --role {own.role} --out NEW"
    if own.state not in ("valid", "retired"):
        state = "was revoked" if own.state else "is not in the list of keys"
        return Finding(check, FAILURE, f"the {name} {state}", f"create another one {issue}")
    if own.missing_secrets:
        return Finding(
            check,
            FAILURE if own.state == "retired" else WARNING,
            f"the {name} is being replaced: a newer key is valid, and its secret is not here",
            "copy the directory that `zray-node keys issue` has created to this machine",
        )
    if own.state == "retired":
        detail = f"the {name} opens no new connection: it was retired"
        return Finding(check, FAILURE, detail, f"create another one {issue}")
    if own.waiting:
        return Finding(
            check,
            WARNING,
            f"a rotation has begun: {own.waiting} newer {name} not activated yet",
            f"zray-node keys activate --role {own.role}, then zray-node keys retire {own.member}",
        )
    if own.older and keys.is_authority:
        return Finding(
            check,
            WARNING,
            f"a rotation has not ended: {own.older} older {name} still valid",
            f"zray-node keys retire {own.member}",
        )
    age = f"{own.age_s / _DAY_S:.0f} days old"
    return Finding(check, OK, f"{own.member}, {age} (keys do not expire), {keys.directory}")


# -- nodes ---------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class NodeFacts:
    """A node of the running cluster.

    Args:
        node: its id in hex.
        machine: its host name.
        state: ALIVE, DRAINING or SILENT.
        message: the reason if it is not ALIVE.
        is_local: whether it is the node that was queried.
        clock_ahead_s: its clock minus that of the queried node.
        versions: its package versions, or {} if it reports none.
        unreachable: the errors of connecting to it from here, by address; None if not tried.
    """

    node: str
    machine: str
    state: str = "ALIVE"
    message: str = ""
    is_local: bool = False
    clock_ahead_s: float = 0.0
    versions: Mapping[str, str] = field(default_factory=dict)
    unreachable: Mapping[str, str] | None = None


@dataclass(frozen=True, slots=True)
class _VersionRule:
    """The rule for comparing a package's versions across nodes.

    Args:
        parts: the number of leading version components that must match; 0 for all.
        level: the severity of a mismatch.
        advice: its consequence or remedy.
    """

    parts: int
    level: str
    advice: str


_VERSION_RULES = {
    "zray": _VersionRule(0, WARNING, "finish the upgrade, or roll it back"),
    "python": _VersionRule(
        2, FAILURE, "functions and classes of one minor version do not load in another"
    ),
    "cloudpickle": _VersionRule(1, WARNING, "functions of one may not load in the other"),
    "numpy": _VersionRule(1, WARNING, "arrays of one may not load in the other"),
    "msgpack": _VersionRule(1, WARNING, "messages of one may not be read by the other"),
    "pyzmq": _VersionRule(1, WARNING, "install the same major version everywhere"),
    "libzmq": _VersionRule(2, WARNING, "install the same pyzmq everywhere"),
}


def judge_nodes(nodes: Sequence[NodeFacts]) -> Iterator[Finding]:
    """Report whether the nodes are alive and reachable, and agree in clock and versions."""
    responsive = [each for each in nodes if each.state != "SILENT"]
    silent = [each for each in nodes if each.state == "SILENT"]
    yield Finding("nodes", OK, f"{len(responsive)} answer")
    for each in first_items(silent, _NAMES_MAX, lambda: knobs.reached("_NAMES_MAX")):
        yield Finding(
            "nodes",
            WARNING,
            f"{_name(each)} is silent: {each.message}",
            "check node.log on its machine, and open its ports in the firewall",
        )
    if len(silent) > _NAMES_MAX:
        yield Finding("nodes", WARNING, f"{len(silent) - _NAMES_MAX} more are silent")
    yield from _judge_reach(responsive)
    yield from _judge_clocks(responsive)
    yield from _judge_versions(responsive)


def _judge_reach(nodes: Sequence[NodeFacts]) -> Iterator[Finding]:
    tried = [each for each in nodes if each.unreachable is not None]
    unreached = [(each, *pair) for each in tried for pair in (each.unreachable or {}).items()]
    for each, address, reason in first_items(
        unreached, _NAMES_MAX, lambda: knobs.reached("_NAMES_MAX")
    ):
        description = "this node's own address" if each.is_local else f"an address of {_name(each)}"
        yield Finding(
            "addresses",
            WARNING if each.is_local else FAILURE,
            f"{description}, {address}, is not reached from here: {reason}",
            "open the ports of every node in the firewall; behind NAT, give the addresses"
            " that others dial with --advertise and --bulk-advertise",
        )
    if len(unreached) > _NAMES_MAX:
        more = len(unreached) - _NAMES_MAX
        yield Finding("addresses", FAILURE, f"{more} more addresses are not reached from here")
    if tried and not unreached:
        text = f"the ports for messages and objects of {len(tried)} nodes are reached from here"
        yield Finding("addresses", OK, text)


def _judge_clocks(nodes: Sequence[NodeFacts]) -> Iterator[Finding]:
    skewed = sorted(
        (each for each in nodes if abs(each.clock_ahead_s) > CLOCK_AHEAD_S),
        key=lambda each: -abs(each.clock_ahead_s),
    )
    for each in first_items(skewed, _NAMES_MAX, lambda: knobs.reached("_NAMES_MAX")):
        yield Finding(
            "clocks",
            WARNING,
            f"the clock of {_name(each)} is {each.clock_ahead_s:+.1f} s from this machine's",
            "run NTP on both: otherwise logs and lists show events out of order",
        )
    if len(skewed) > _NAMES_MAX:
        yield Finding("clocks", WARNING, f"{len(skewed) - _NAMES_MAX} more clocks are off")
    others = [abs(each.clock_ahead_s) for each in nodes if not each.is_local]
    if others and not skewed:
        yield Finding("clocks", OK, f"of all nodes within {max(others) * 1e3:.0f} ms of this one's")


def _judge_versions(nodes: Sequence[NodeFacts]) -> Iterator[Finding]:
    agreed = True
    unreported = [each for each in nodes if not each.versions]
    if unreported:
        agreed = False
        yield Finding(
            "versions",
            WARNING,
            f"{_names(unreported)} {'does' if len(unreported) == 1 else 'do'} not say which"
            " release it runs",
            "run the same release on all nodes",
        )
    for name, agreement in _VERSION_RULES.items():
        groups: dict[str, list[NodeFacts]] = {}
        for each in nodes:
            if version := each.versions.get(name, ""):
                groups.setdefault(_version_prefix(version, agreement.parts), []).append(each)
        if len(groups) < 2:
            continue
        agreed = False
        summary = "; ".join(f"{version} on {_names(group)}" for version, group in groups.items())
        yield Finding("versions", agreement.level, f"{name} {summary}", agreement.advice)
    if agreed and nodes:
        own = next((each for each in nodes if each.is_local), nodes[0]).versions
        listing = ", ".join(f"{name} {own[name]}" for name in ("zray", "python", "libzmq"))
        yield Finding("versions", OK, f"{len(nodes)} nodes agree: {listing}")


def _version_prefix(version: str, parts: int) -> str:
    return ".".join(version.split(".")[:parts]) if parts else version


def _name(node: NodeFacts) -> str:
    return f"node {node.node} ({node.machine})" if node.machine else f"node {node.node}"


def _names(nodes: Sequence[NodeFacts]) -> str:
    listed = ", ".join(
        map(_name, first_items(nodes, _NAMES_MAX, lambda: knobs.reached("_NAMES_MAX")))
    )
    more = len(nodes) - _NAMES_MAX
    return f"{listed} and {more} more" if more > 0 else listed
