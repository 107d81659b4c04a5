"""Network namespaces on a bridge, for partition tests with the kernel's real TCP.

Each Machine is a namespace with its own address and a veth link to the bridge. A link can be taken
down, or can drop packets in one direction. Files and unix sockets are shared with the host, so the
test process can be a driver of any node.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from itertools import count

_NUMBERS = count(1)


def reason_for_none() -> str:
    """Return why namespaces are unavailable, or "" if they are available."""
    if shutil.which("ip") is None:
        return "there is no `ip` here: install iproute2"
    name = f"zr{os.getpid()}-probe"
    made = _ip("netns", "add", name, check=False)
    if made.returncode:
        return f"network namespaces may not be made here: {made.stderr.strip()}"
    veth = (f"{name[:11]}-a", f"{name[:11]}-b")
    linked = _ip("link", "add", veth[0], "type", "veth", "peer", "name", veth[1], check=False)
    if not linked.returncode:
        _ip("link", "del", veth[0])
    _ip("netns", "del", name)
    return f"the kernel makes no veth: {linked.stderr.strip()}" if linked.returncode else ""


def _ip(*words: str, check: bool = True) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(["ip", *words], capture_output=True, text=True, timeout=10, check=False)
    assert not check or done.returncode == 0, f"ip {' '.join(words)}: {done.stderr}"
    return done


class Machine:
    """One namespace. ``port`` is the bridge's end of its veth pair."""

    def __init__(self, network: Network, number: int) -> None:
        self.namespace = f"{network.name}-{number}"
        self.port = f"{network.name}p{number}"
        self.address = f"10.77.0.{number}"
        self.mac = f"02:77:00:00:00:{number:02x}"
        inner = f"{network.name}i{number}"
        _ip("netns", "add", self.namespace)
        _ip("link", "add", self.port, "type", "veth", "peer", "name", inner)
        _ip("link", "set", inner, "netns", self.namespace)
        _ip("link", "set", self.port, "master", network.name)
        _ip("link", "set", self.port, "up")
        self._in("link", "set", inner, "name", "eth0")
        self._in("link", "set", "eth0", "address", self.mac)
        self._in("addr", "add", f"{self.address}/24", "dev", "eth0")
        self._in("link", "set", "eth0", "up")
        self._in("link", "set", "lo", "up")

    def _in(self, *words: str) -> None:
        _ip("-n", self.namespace, *words)

    @property
    def prefix(self) -> list[str]:
        """The prefix that runs a command in this namespace."""
        return ["ip", "netns", "exec", self.namespace]

    def pull_cable(self) -> None:
        """Silently drop all traffic in both directions."""
        _ip("link", "set", self.port, "down")

    def plug_in(self) -> None:
        """Undo pull_cable()."""
        _ip("link", "set", self.port, "up")

    def drop_towards(self, other: Machine) -> None:
        """Drop the packets from this machine to another, but not the reverse."""
        nowhere = "02:77:00:00:ff:ff"
        self._neighbour(other, nowhere)

    def restore_towards(self, other: Machine) -> None:
        """Undo drop_towards()."""
        self._neighbour(other, other.mac)

    def _neighbour(self, other: Machine, mac: str) -> None:
        row = ("neigh", "replace", other.address, "lladdr", mac, "dev", "eth0", "nud", "permanent")
        self._in(*row)

    def close(self) -> None:
        _ip("link", "del", self.port, check=False)
        _ip("netns", "del", self.namespace, check=False)


class Network:
    """A bridge with machines. It has no uplink, so its addresses cannot conflict with others."""

    def __init__(self) -> None:
        self.name = f"zr{os.getpid() % 100_000}{next(_NUMBERS)}"
        self.machines: list[Machine] = []
        _ip("link", "add", self.name, "type", "bridge", "forward_delay", "0")
        _ip("link", "set", self.name, "up")

    def add(self) -> Machine:
        """Add a machine."""
        machine = Machine(self, len(self.machines) + 1)
        self.machines.append(machine)
        return machine

    def close(self) -> None:
        """Delete the machines and the bridge."""
        for machine in self.machines:
            machine.close()
        _ip("link", "del", self.name, check=False)
