"""The lasting address of an actor, which outlives its id, as Orleans's GrainId does.

An id names its owner node, and peers authorize messages by it. A revival, a resume and a restore
therefore give an actor a new id. Callers refer to such an actor by its address, and only the
transport uses the id.
"""

from typing import Final, Literal, NamedTuple

from .ids import ActorId

DURABLE: Final = "durable"
"""The actors that open one durable state. The token is that of its directory, if it has one."""
REVIVABLE: Final = "revivable"
"""A named detached actor with a journal, and its revivals. The token is its first id."""
INFERRED: Final = "inferred"
"""A named actor with a journal whose handle has no address. The token is the id in that handle."""
HOLDER: Final = "holder"
"""Any actor that has the name. The token is empty."""


class Address(NamedTuple):
    """A name, and a token that distinguishes one journal from others under that name."""

    namespace: str
    name: str
    token: str
    kind: Literal["durable", "revivable", "inferred", "holder"]

    @classmethod
    def first(cls, namespace: str, name: str, actor: ActorId) -> Address:
        return cls(namespace, name, actor.hex(), REVIVABLE)

    @property
    def identity(self) -> bytes:
        """The key for equality, deduplication, timers and subscriptions. Journals store it."""
        if self.kind == DURABLE:
            return ascii((self.token, self.namespace, self.name)).encode()
        if self.kind == HOLDER:
            return ascii((self.namespace, self.name)).encode()
        return bytes.fromhex(self.token)
