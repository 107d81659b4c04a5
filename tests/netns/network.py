"""Network namespaces on a switch, for tests with the kernel's real TCP.

Each Machine is a network namespace with its own address and a veth link to the switch. A link can
be cut, delayed, limited and filtered. A Machine shares files and unix sockets with the test
process, which can therefore be a driver of its node. A Host (hosts.py) shares neither.

The switch is a namespace without an uplink, so no packet leaves, and concurrent tests use the same
addresses. Namespaces have no names: each belongs to a process that exits at the end of its stdin,
so a killed test leaves none behind.
"""

import functools
import os
import shutil
import socket
import subprocess
import sys
from pathlib import Path

SYSTEM_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
LAN = "10.77.0"
PRIVATE_LAN = "192.168.77"
"""The subnet behind NAT."""
ROUTER = f"{LAN}.254"
"""The switch's own address, from which connections from behind NAT appear to come."""

_ENV = {"PATH": SYSTEM_PATH}
_PACKAGES = {
    "ip": "iproute2",
    "nft": "nftables",
    "unshare": "util-linux",
    "mount": "mount",
    "socat": "socat",
}


@functools.cache
def reason_for_none() -> str:
    """Return why namespaces are unavailable, or "" if they are available."""
    if sys.platform != "linux" or os.geteuid():
        return "separate hosts need root on Linux"
    for program, package in _PACKAGES.items():
        if shutil.which(program, path=SYSTEM_PATH) is None:
            return f"there is no `{program}` here: install {package}"
    unshare = ["unshare", "--net", "--pid", "--time", "--fork", "--mount-proc"]
    try:
        _shell(unshare, "ip link add type veth; ip tuntap add mode tap; nft add table inet probe")
    except AssertionError as error:
        return f"namespaces cannot be created here: {error}"
    return ""


def _shell(prefix: list[str], script: str) -> str:
    command = [*prefix, "sh", "-ec", script]
    done = subprocess.run(
        command, env=_ENV, capture_output=True, text=True, timeout=30, check=False
    )
    assert done.returncode == 0, f"{script}: {done.stderr}"
    return done.stdout


class Daemon:
    """A process that prints a line when it is ready, and exits at the end of its stdin."""

    def __init__(self, *command: str) -> None:
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(
            command, env=_ENV, stdin=pipe, stdout=pipe, stderr=pipe, start_new_session=True
        )
        self.pid = self._process.pid
        assert self._process.stdout is not None
        assert self._process.stdout.readline(), self._process.communicate()[1].decode()

    def close(self) -> None:
        # A fork of the test process may hold the pipe open, so a line ends the daemon as well.
        self._process.communicate(b"\n", timeout=60)


class Namespace(Daemon):
    """A network namespace, with the other namespaces that ``flags`` requests from unshare."""

    def __init__(self, *flags: str, setup: str = "") -> None:
        # While bash waits for `head`, it reaps the orphans of a pid namespace.
        script = f"ip link set lo up\n{setup}\necho ready\nhead -n 1\nexit"
        super().__init__("unshare", "--net", *flags, "bash", "-ec", script)
        self.prefix = ["nsenter", "--target", str(self.pid), "--net"]

    def configure(self, script: str) -> str:
        """Run a shell script in the network namespace, and return its output."""
        return _shell(self.prefix, script)


class Machine:
    """One network namespace. ``port`` is the switch's end of its link."""

    def __init__(self, network: Network, *, address: str = "", behind_nat: bool = False) -> None:
        self.network, self._behind_nat = network, behind_nat
        network.machines.append(self)
        self.number = len(network.machines)
        self.port = f"port{self.number}"
        self.address = address or f"{PRIVATE_LAN if behind_nat else LAN}.{self.number}"
        self._bridge = "private" if behind_nat else "lan"
        self._namespace: Namespace | None = None
        self._wire: Daemon | None = None
        self._shape: dict[str, float] = {}
        self.power_on()

    @property
    def is_on(self) -> bool:
        return self._namespace is not None

    @property
    def mac(self) -> str:
        """The MAC address follows the IP address, so that a reboot leaves no stale ARP entry."""
        return "02:77:" + socket.inet_aton(self.address).hex(":")

    @property
    def prefix(self) -> list[str]:
        """The prefix that runs a command on this machine."""
        assert self._namespace is not None, "the machine is off"
        return self._namespace.prefix

    def configure(self, script: str) -> str:
        """Run a shell script in the network namespace, and return its output."""
        assert self._namespace is not None, "the machine is off"
        return self._namespace.configure(script)

    # -- power -----------------------------------------------------------------------------------

    def _boot(self) -> Namespace:
        return Namespace()

    def power_on(self, address: str = "") -> None:
        """Boot with the last address or another. The link keeps its shape, but no other fault."""
        assert self._namespace is None, "the machine is on"
        self.address = address or self.address
        self._namespace = self._boot()
        self.network.switch.configure(f"""
            ip link add {self.port} type veth peer name eth0 netns {self._namespace.pid}
            ip link set {self.port} master {self._bridge} up""")
        self.configure(f"""
            ip addr add {self.address}/24 dev eth0
            ip link set eth0 address {self.mac} up""")
        if self._behind_nat:
            self.network.enable_nat()
            self.configure(f"ip route add default via {PRIVATE_LAN}.254")
        if self._shape:
            self.shape(**self._shape)

    def power_off(self) -> None:
        """Remove the link and then the namespace, so that the peers get no last packet."""
        if self._namespace is not None:
            namespace, self._namespace = self._namespace, None
            try:
                self._remove_wire()
                self.network.switch.configure(f"ip link del {self.port}")
            finally:
                namespace.close()

    # -- the link --------------------------------------------------------------------------------

    def shape(self, *, rtt_ms: float = 0, loss: float = 0, mbit: float = 0) -> None:
        """Replace the link's properties. Without arguments, the link is perfect again.

        Args:
            rtt_ms: the round trip to the switch. Those of two machines add up.
            loss: the fraction of packets that is lost in each direction.
            mbit: the bandwidth in each direction, behind a queue of 50 ms.
        """
        self._shape = {"rtt_ms": rtt_ms, "loss": loss, "mbit": mbit}
        burst_kb = max(32, round(mbit))
        queue = f"tbf rate {mbit}mbit burst {burst_kb}kb latency 50ms" if mbit else "pfifo"
        self.network.switch.configure(f"tc qdisc replace dev {self.port} root {queue}")
        self.configure(f"tc qdisc replace dev eth0 root {queue}")
        self._remove_wire()
        if rtt_ms or loss:
            self._insert_wire(rtt_ms / 2000, loss)

    def _insert_wire(self, delay_s: float, loss: float) -> None:
        switch, port = self.network.switch, self.port
        program = (sys.executable, "-I", str(Path(__file__).with_name("wire.py")))
        self._wire = Daemon(
            *switch.prefix, *program, f"{port}a", f"{port}b", f"{delay_s}", f"{loss}"
        )
        switch.configure(f"""
            ip link add {port}splice up type bridge mcast_snooping 0
            ip link set {port}a txqueuelen 10000 master {port}splice up
            ip link set {port}b txqueuelen 10000 master {self._bridge} up
            ip link set {port} master {port}splice""")

    def _remove_wire(self) -> None:
        if self._wire is not None:
            self.network.switch.configure(f"""
                ip link set {self.port} master {self._bridge}
                ip link del {self.port}splice""")
            self._wire.close()
            self._wire = None

    def pull_cable(self) -> None:
        """Silently drop all traffic in both directions."""
        self.network.switch.configure(f"ip link set {self.port} down")

    def plug_in(self) -> None:
        """Undo pull_cable()."""
        self.network.switch.configure(f"ip link set {self.port} up")

    def drop_towards(self, other: Machine) -> None:
        """Drop the packets from this machine to another, but not the reverse."""
        nowhere = "02:77:00:00:ff:ff"
        self._neighbour(other, nowhere)

    def restore_towards(self, other: Machine) -> None:
        """Undo drop_towards()."""
        self._neighbour(other, other.mac)

    def _neighbour(self, other: Machine, mac: str) -> None:
        self.configure(f"ip neigh replace {other.address} lladdr {mac} dev eth0 nud permanent")

    def firewall(self, *rules: str) -> None:
        """Replace the nftables rules for packets from the link, such as "tcp dport 6381 drop"."""
        commands = [
            "flush ruleset",
            "add table inet wall",
            "add chain inet wall incoming { type filter hook input priority 0; }",
            *(f"add rule inet wall incoming iifname eth0 {rule}" for rule in rules),
        ]
        self.configure(f"nft '{'; '.join(commands)}'")

    def reset_connections(self, other: Machine | None = None, port: int = 0) -> int:
        """Reset the TCP connections to other machines, and return how many there were.

        Args:
            other: selects the connections with that machine.
            port: selects the connections that have this port at either end.
        """
        wanted = f"dst {other.address}" if other else f"dst {LAN}.0/24 and not dst {self.address}"
        if port:
            wanted += f" and ( sport = :{port} or dport = :{port} )"
        return len(self.configure(f"ss --kill -Htn state established '{wanted}'").splitlines())


class Network:
    """A switch with machines."""

    def __init__(self) -> None:
        self.machines: list[Machine] = []
        self.switch = Namespace(
            setup=f"""
            ip link add lan address 02:77:00:00:00:01 up type bridge mcast_snooping 0
            ip link add private address 02:77:00:00:00:02 up type bridge mcast_snooping 0
            ip addr add {ROUTER}/24 dev lan
            ip addr add {PRIVATE_LAN}.254/24 dev private"""
        )

    def add(self) -> Machine:
        """Add a machine."""
        return Machine(self)

    def enable_nat(self) -> None:
        """Let the private subnet open connections to the LAN, but not the reverse."""
        # Connection tracking must see a packet only once, although it may cross several bridges.
        filters_bridges = "/proc/sys/net/bridge/bridge-nf-call-iptables"
        self.switch.configure(f"""
            [ ! -e {filters_bridges} ] || echo 0 > {filters_bridges}
            echo 1 > /proc/sys/net/ipv4/ip_forward
            nft 'flush ruleset; add table nat
                add chain nat outward {{ type nat hook postrouting priority 100; }}
                add rule nat outward ip saddr {PRIVATE_LAN}.0/24 oifname lan masquerade
                add chain nat inward {{ type filter hook forward priority 0; }}
                add rule nat inward iifname lan oifname private ct state new drop'""")

    def close(self) -> None:
        """Delete the machines and the switch."""
        for machine in self.machines:
            machine.power_off()
        self.switch.close()
