"""The ordered list of commands that a state machine emits.

A state machine defines classes for its own commands, and adds plain messages with notify() and
send(). The I/O layer carries everything out in the order in which it was added, so the state
machine controls the order of messages.
"""

from msgspec import Struct

from zray.protocol import messages
from zray.protocol.codec import Message


class Notify(Struct):
    """A message on a process's control channel."""

    peer: bytes
    message: messages.Control


class Send(Struct):
    """A message to a process's transport, or to another node."""

    peer: bytes
    message: Message
    payloads: tuple[bytes, ...] = ()


class Outbox[Command](list[Command | Notify | Send]):
    """The pending commands of one state machine."""

    __slots__ = ()

    def notify(self, process: bytes, message: messages.Control) -> None:
        """Queue a message for a process's control channel."""
        self.append(Notify(process, message))

    def send(self, peer: bytes, message: Message, *, payloads: tuple[bytes, ...] = ()) -> None:
        """Queue a message for a process's transport, or for another node."""
        self.append(Send(peer, message, payloads))

    def take(self) -> list[Command | Notify | Send]:
        """Remove and return all commands."""
        taken = self[:]
        self.clear()
        return taken
