"""The oracle for object loss: decides whether a fault explains a lost object.

It records which nodes have died or lost contact, where each object was created, and which objects
contain or depend on others. An object may be lost only if its owner is dead or a node that it
depends on was hit. A fault between two nodes must not affect a third. The oracle never reads the
nodes' metadata, because that is under test.
"""

from zray.protocol.ids import node_of, owner_of

LOST_KINDS = ("ObjectLostError", "OwnerDiedError")


class LossOracle:
    """The failures of one run, and the dependencies of its objects."""

    def __init__(self) -> None:
        self.affected: set[bytes] = set()
        """The nodes that have died, have lost a peer, or were lost by a peer."""
        self.dead: set[bytes] = set()
        """The dead processes and nodes."""
        self.left: set[bytes] = set()
        """The nodes that were drained. They must have moved other nodes' objects away first."""
        self.exposed: set[bytes] = set()
        """The nodes that an injected fault may have hit. Only these may be treated as lost."""
        self._creator_nodes: dict[bytes, set[bytes]] = {}
        self._containers: dict[bytes, set[bytes]] = {}
        """By object, the other objects whose loss explains its loss."""
        self._orphaned: set[bytes] = set()

    def lost(self, node: bytes, other: bytes) -> None:
        """Record that a node treats a peer as lost, and assert that a fault explains it."""
        assert node in self.exposed or other in self.exposed, (
            f"{node.hex()} loses {other.hex()}, but no fault has hit either"
        )
        if other not in self.left:
            self.affected.update((node, other))

    def created(self, node: bytes, identity: bytes, contained: list[bytes]) -> None:
        """Record that a node holds an object, and the references nested in that object."""
        self._creator_nodes.setdefault(identity, set()).add(node)
        for inner in contained:
            self._containers.setdefault(inner, set()).add(identity)

    def depends(self, identity: bytes, arguments: list[bytes]) -> None:
        """Record a task's arguments. If one is lost, the task's result is that error."""
        for argument in arguments:
            self._containers.setdefault(identity, set()).add(argument)

    def orphaned(self, identity: bytes) -> None:
        """Record that the sender of a reference no longer tracks its receiver."""
        self._orphaned.add(identity)

    def is_explained(self, identity: bytes) -> bool:
        """Return whether a fault explains the loss of an object that is still referenced."""
        seen: set[bytes] = set()
        pending = [identity]
        while pending:
            each = pending.pop()
            if each in seen:
                continue
            seen.add(each)
            nodes = self._creator_nodes.get(each, set()) | {node_of(each)}
            if each in self._orphaned or nodes & self.affected or owner_of(each) in self.dead:
                return True
            pending += self._containers.get(each, ())
        return False
