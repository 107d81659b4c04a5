"""Decodes the headers of local messages, as their receivers do."""

import msgpack

from zray.protocol import messages
from zray.protocol.codec import Decoder, encode, kind_of, kinds_of

decode = Decoder(kinds_of(messages.LocalMessage)).decode


def received(message):
    """Return a message as its receiver gets it."""
    return decode(encode(message))


def plain(header):
    """Validate a header, and return its class followed by its fields as plain values."""
    _kind, *fields = msgpack.unpackb(header, strict_map_key=False)
    return [type(decode(header)), *fields]


def forged(message_type, *fields):
    """Return a header with arbitrary fields, which the message's constructor might refuse."""
    return msgpack.packb([kind_of(message_type), *fields])
