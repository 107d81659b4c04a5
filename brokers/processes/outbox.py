"""What a machine commands, in order; what is only a message is one line.

What    An Outbox is the list of a machine's commands. Those that do more than speak are classes
        of the machine's own; tell() and send() add messages. The shell performs all of them in
        the order in which they were added: who is told first is a decision of the machine.
Never   packs or sends.
"""

from __future__ import annotations

from typing import Any, Generic, TypeVar

from zray._records import define

Command = TypeVar("Command")


@define
class Tell:
    """A message on a process's lifeline."""

    peer: bytes
    kind: int
    fields: tuple[Any, ...]


@define
class Send:
    """A message to a process's mailbox, or to another node."""

    peer: bytes
    kind: int
    fields: tuple[Any, ...]
    payloads: tuple[bytes, ...] = ()


class Outbox(list[Command | Tell | Send], Generic[Command]):
    """The commands of one machine that nobody has performed yet."""

    __slots__ = ()

    def tell(self, process: bytes, kind: int, *fields: Any) -> None:
        """Have a message written to a process's lifeline."""
        self.append(Tell(process, kind, fields))

    def send(self, peer: bytes, kind: int, *fields: Any, payloads: tuple[bytes, ...] = ()) -> None:
        """Have a message sent to a process's mailbox, or to another node."""
        self.append(Send(peer, kind, fields, payloads))

    def take(self) -> list[Command | Tell | Send]:
        """Return all that has gathered, and begin anew."""
        taken = self[:]
        self.clear()
        return taken
