"""Ids as objects, as Ray's programs compare, print and send them.

What    Each is the hexadecimal text that zray's functions return and take, with Ray's methods.
Never   looks anything up.
"""

from __future__ import annotations

import os
from typing import ClassVar, Self

from zray.protocol.ids import GROUP_ID_BYTES, OBJECT_ID_BYTES, PROCESS_ID_BYTES


class BaseID(str):
    """An id: equal to its own hexadecimal text.

    Args:
        value: bytes, or their hexadecimal text.

    Raises ValueError where that is no id of this kind.
    """

    __slots__ = ()
    SIZE: ClassVar[int] = OBJECT_ID_BYTES

    def __new__(cls, value: str | bytes) -> Self:
        """Check the value, and keep its text."""
        text = value if isinstance(value, str) else bytes(value).hex()
        try:
            is_right = len(bytes.fromhex(text)) == cls.SIZE
        except ValueError:
            is_right = False
        if not is_right:
            raise ValueError(
                f"{value!r} is no {cls.__name__}: that has {cls.SIZE} bytes, or {2 * cls.SIZE}"
                " hexadecimal digits"
            )
        return super().__new__(cls, text)

    @classmethod
    def from_hex(cls, text: str | bytes) -> Self:
        """Return the id that has this hexadecimal text."""
        return cls(text if isinstance(text, str) else text.decode())

    @classmethod
    def from_binary(cls, data: bytes) -> Self:
        """Return the id that has these bytes."""
        return cls(data)

    @classmethod
    def from_random(cls) -> Self:
        """Return an id that nothing has."""
        return cls(os.urandom(cls.SIZE))

    @classmethod
    def nil(cls) -> Self:
        """Return the id that stands for none."""
        return cls(b"\xff" * cls.SIZE)

    @classmethod
    def size(cls) -> int:
        """Return how many bytes such an id has."""
        return cls.SIZE

    def is_nil(self) -> bool:
        """Whether it stands for none."""
        return self == self.nil()

    def hex(self) -> str:
        """Return its hexadecimal text."""
        return str.__str__(self)

    def binary(self) -> bytes:
        """Return its bytes."""
        return bytes.fromhex(self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.hex()})"


class ActorID(BaseID):
    """Of an actor."""

    __slots__ = ()


class TaskID(BaseID):
    """Of a task or a call of an actor."""

    __slots__ = ()


class UniqueID(BaseID):
    """Of anything."""

    __slots__ = ()


class PlacementGroupID(BaseID):
    """Of a placement group."""

    __slots__ = ()
    SIZE = GROUP_ID_BYTES


class NodeID(BaseID):
    """Of a node."""

    __slots__ = ()
    SIZE = PROCESS_ID_BYTES


class WorkerID(BaseID):
    """Of a process."""

    __slots__ = ()
    SIZE = PROCESS_ID_BYTES


class ClusterID(BaseID):
    """Of a cluster."""

    __slots__ = ()


class FunctionID(BaseID):
    """Of a function's code."""

    __slots__ = ()


class ActorClassID(BaseID):
    """Of a class's code."""

    __slots__ = ()


class JobID(BaseID):
    """Of a job: that of its driver."""

    __slots__ = ()
    SIZE = PROCESS_ID_BYTES


__all__ = [
    "ActorClassID",
    "ActorID",
    "BaseID",
    "ClusterID",
    "FunctionID",
    "JobID",
    "NodeID",
    "PlacementGroupID",
    "TaskID",
    "UniqueID",
    "WorkerID",
]
