"""Decodes the headers of messages, as their receivers do."""

import msgpack
from msgspec import Raw

from zray.brokers.peers.validation import DECODER
from zray.protocol import messages
from zray.protocol.codec import Decoder, encode, encode_unbounded, kind_of, kinds_of
from zray.protocol.peer_messages import LinkHello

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


def forged_peer(message_type, *fields):
    """Do as forged() does. The only field of a LinkHello is its details."""
    return forged(message_type, *((112, 0) if message_type is LinkHello else ()), *fields)


def plain_peer(header):
    """Do as plain() does, for a peer message."""
    _kind, *fields = msgpack.unpackb(header, strict_map_key=False)
    return [type(DECODER.decode(header)), *fields]


def creation(actor, class_id, stored, arguments=None):
    """Return a CREATE_ACTOR with the map of an actor's spec."""
    return messages.CreateActor(actor, class_id, Raw(encode_unbounded(stored)), arguments)
