"""Ray's id classes.

zray's functions take and return ids as hexadecimal strings. These classes are subclasses of str
that add the methods of Ray's ids.
"""

import os
from typing import ClassVar, Self

from zray.protocol.ids import GROUP_ID_BYTES, OBJECT_ID_BYTES, PROCESS_ID_BYTES


class BaseID(str):
    """An id, which compares equal to its hexadecimal string.

    Args:
        value: the id as bytes or as a hexadecimal string.

    Raises:
        ValueError: the value is not an id of this kind.
    """

    __slots__ = ()
    SIZE: ClassVar[int] = OBJECT_ID_BYTES

    def __new__(cls, value: str | bytes) -> Self:
        text = value if isinstance(value, str) else bytes(value).hex()
        try:
            is_valid = len(bytes.fromhex(text)) == cls.SIZE
        except ValueError:
            is_valid = False
        if not is_valid:
            raise ValueError(
                f"{value!r} is not a {cls.__name__}, which has {cls.SIZE} bytes or"
                f" {2 * cls.SIZE} hexadecimal digits"
            )
        return super().__new__(cls, text)

    @classmethod
    def from_hex(cls, text: str | bytes) -> Self:
        """Create an id from a hexadecimal string."""
        return cls(text if isinstance(text, str) else text.decode())

    @classmethod
    def from_binary(cls, data: bytes) -> Self:
        """Create an id from bytes."""
        return cls(data)

    @classmethod
    def from_random(cls) -> Self:
        """Return a random id."""
        return cls(os.urandom(cls.SIZE))

    @classmethod
    def nil(cls) -> Self:
        """Return the nil id, which refers to nothing."""
        return cls(b"\xff" * cls.SIZE)

    @classmethod
    def size(cls) -> int:
        """Return the size of this kind of id in bytes."""
        return cls.SIZE

    def is_nil(self) -> bool:
        """Return whether this is the nil id."""
        return self == self.nil()

    def hex(self) -> str:
        """Return the id as a plain hexadecimal string."""
        return str.__str__(self)

    def binary(self) -> bytes:
        """Return the id as bytes."""
        return bytes.fromhex(self)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.hex()})"


class ActorID(BaseID):
    """The id of an actor."""

    __slots__ = ()


class TaskID(BaseID):
    """The id of a task or actor call."""

    __slots__ = ()


class UniqueID(BaseID):
    """A general-purpose id."""

    __slots__ = ()


class PlacementGroupID(BaseID):
    """The id of a placement group."""

    __slots__ = ()
    SIZE = GROUP_ID_BYTES


class NodeID(BaseID):
    """The id of a node."""

    __slots__ = ()
    SIZE = PROCESS_ID_BYTES


class WorkerID(BaseID):
    """The id of a worker or driver process."""

    __slots__ = ()
    SIZE = PROCESS_ID_BYTES


class ClusterID(BaseID):
    """The id of a cluster."""

    __slots__ = ()


class FunctionID(BaseID):
    """The id of a function's code."""

    __slots__ = ()


class ActorClassID(BaseID):
    """The id of an actor class's code."""

    __slots__ = ()


class JobID(BaseID):
    """The id of a job, which is the id of its driver."""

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
