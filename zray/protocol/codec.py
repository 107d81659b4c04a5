"""Encodes messages as MessagePack, and decodes and validates them.

A message is a Struct, and its header is the array ``[kind, *fields]``. The decoder checks each
field against its annotation and then runs ``__post_init__``, which has the rules across fields. A
handler can therefore rely on types and sizes. It must still check that the sender may use an id.

A receiver ignores unknown trailing fields, and fills in the defaults of missing ones. A later
release can therefore append a field that has a default. A new message names its protocol version
in ``since``, and is sent only once the cluster version has reached that.
"""

import re
from collections.abc import Callable, Iterable
from typing import Any, ClassVar, Union

import msgspec
from msgspec import Struct

from zray.errors import LocalProtocolError, RemoteProtocolError

from . import knobs
from .limits import CHANNEL_MESSAGE_BYTES_MAX
from .packing import encoding_error
from .sizes import check_size
from .version import in_use, too_new


class Row(Struct, array_like=True):
    """A record inside a message. It is packed as an array, and can grow as a message can."""


class Message(Struct, array_like=True, tag_field="_kind"):
    """The base of all messages. A subclass gives its kind as ``tag``."""

    payload: ClassVar[str] = ""
    """A description of the frames after the header, which only the final receiver decodes."""
    since: ClassVar[int] = 0
    """The protocol version that has added the message, or 0 if all versions in use have it."""
    is_answer: ClassVar[bool] = False
    """Whether it answers a message of that version, whose sender may have seen the raise first."""


_MALFORMED = (msgspec.DecodeError, RecursionError)


def kind_of(message_type: type[Message]) -> int:
    """Return the number that identifies a message on the wire."""
    kind = message_type.__struct_config__.tag
    assert type(kind) is int
    return kind


def name_of(message_type: type[Message]) -> str:
    """Return the name that errors and the manual use: ADD_REF for the class AddRef."""
    return re.sub("(?<=[a-z])(?=[A-Z])", "_", message_type.__name__).upper()


def kinds_of[M: Message](base: type[M]) -> list[type[M]]:
    """Return the messages that derive from a base class."""
    own = [base] if type(base.__struct_config__.tag) is int else []
    return own + [kind for each in base.__subclasses__() for kind in kinds_of(each)]


def too_new_text(message_type: type[Message], cluster_version: int) -> str:
    return too_new(name_of(message_type), message_type.since, cluster_version)


def _as_builtin(value: object) -> object:
    """Convert an instance of a subclass, such as a numpy.str_ that a program uses as a name."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, bytes):
        return bytes(value)
    if isinstance(value, int | float):
        return int(value) if isinstance(value, int) else float(value)
    raise TypeError(f"a message cannot carry a value of type {type(value).__name__}")


encode_unbounded: Callable[[object], bytes] = msgspec.msgpack.Encoder(enc_hook=_as_builtin).encode
"""Does as encode() does, for a sender that limits the size itself. It is safe in any thread."""


def encode(message: Message, cluster_version: int = 0) -> bytes:
    """Return the header of a message, by default for the cluster of this process.

    Raises:
        LocalProtocolError: the header is too large, or the message is newer than the cluster
            version. The receiver would close the connection.
        OptionError: a string has surrogates.
    """
    since = getattr(message, "since", 0)
    if since and since > in_use(cluster_version) and not getattr(message, "is_answer", False):
        raise LocalProtocolError(too_new_text(type(message), in_use(cluster_version)))
    try:
        header = encode_unbounded(message)
    except UnicodeEncodeError as error:
        raise encoding_error(error) from None
    if len(header) > CHANNEL_MESSAGE_BYTES_MAX:
        knobs.reached("CHANNEL_MESSAGE_BYTES_MAX")
        name = name_of(type(message))
        check_size(name, len(header), CHANNEL_MESSAGE_BYTES_MAX, error_type=LocalProtocolError)
    return header


class _Head(Row):
    kind: int


class Decoder[M: Message]:
    """Decodes the messages that one receiver accepts."""

    def __init__(self, accepted: Iterable[type[M]]) -> None:
        self._by_kind = {kind_of(each): each for each in accepted}
        union: Any = Union
        self._decode: Callable[[bytes], M] = msgspec.msgpack.Decoder(
            union[tuple(self._by_kind.values())]
        ).decode

    def decode(self, header: bytes) -> M:
        """Return a valid message, or raise RemoteProtocolError."""
        try:
            return self._decode(header)
        except _MALFORMED as error:
            raise RemoteProtocolError(self._describe(header, error)) from None

    def type_of(self, header: bytes) -> type[M] | None:
        """Return the class of an accepted message, even if its fields are invalid."""
        try:
            return self._by_kind.get(msgspec.msgpack.decode(header, type=_Head).kind)
        except _MALFORMED:
            return None

    def _describe(self, header: bytes, error: Exception) -> str:
        message_type = self.type_of(header)
        if message_type is None:
            return f"a header that is not a message for this receiver: {error}"
        # msgspec ends its text with the path to the value, in which the kind has position 0.
        path = re.search(r"`\$\[(\d+)\][^`]*`$", str(error))
        field = dict(enumerate(message_type.__struct_fields__, 1)).get(int(path[1]) if path else 0)
        if field is None:
            return f"{name_of(message_type)} with malformed fields: {error}"
        return f"{name_of(message_type)} with a malformed field {field!r}: {error}"


def convert(value: object, expected: Any) -> Any:
    """Validate a value that was decoded without a type. Raise ValueError if it does not match."""
    return msgspec.convert(value, expected, builtin_types=(bytes,))


def matches(value: object, expected: Any) -> bool:
    """Return whether a value that was decoded without a type has the expected one."""
    try:
        convert(value, expected)
    except ValueError:
        return False
    return True
