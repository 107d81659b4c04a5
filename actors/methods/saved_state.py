"""Encodes the state of an actor without a journal, which is about to leave its process."""

from typing import Any, NamedTuple

from zray.refs import ObjectRef
from zray.serialization.instance_state import StateCodec
from zray.serialization.start_hook import Transient, attributes_of

from .instance import Instance
from .versions import ClassVersion


class SavedState(NamedTuple):
    """The encoded state of an actor, and the objects that it refers to."""

    state: bytes
    arguments: bytes
    """The arguments of __init__ if that must run again to create resources, or else b"". The
    names of the deleted attributes follow them."""
    refs: list[ObjectRef[Any]]
    failure: str = ""
    """Set if the actor has stopped, but only an earlier state could be saved."""


def codec_of(instance: Instance) -> StateCodec:
    return (instance.version or ClassVersion(type(instance.value), b"")).codec


def save_state(instance: Instance, transient: Transient) -> SavedState:
    """Encode an actor's state, or raise SerializationError."""
    codec = codec_of(instance)
    encoded = codec.encode(instance.value, transient)
    state = b"".join(encoded.parts)
    if instance.construction is None:
        return SavedState(state, b"", [*encoded.refs])
    deleted = sorted(instance.construction.data.difference(attributes_of(instance.value)))
    arguments = codec.dumps((*instance.construction.arguments, *deleted))
    return SavedState(state, b"".join(arguments.parts), [*encoded.refs, *arguments.refs])
