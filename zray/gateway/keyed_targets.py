"""The methods of exported KeyedActors, whose calls go to the key that their target names."""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple
from uuid import UUID

from zray.actor import ActorHandle, ActorMethod
from zray.errors import OptionError
from zray.keyed_actors import KeyedActors, find_keyed
from zray.serialization.routing_keys import pack_key

from .exports import excerpt


class KeyedTarget(NamedTuple):
    """One method of all keys."""

    actors: KeyedActors
    name: str

    def of_key(self, text: str) -> ActorMethod:
        method: ActorMethod = getattr(self.actors._handle_of(_parse_key(text)), self.name)
        return method

    @property
    def handles(self) -> Sequence[ActorHandle]:
        return self.actors._shards

    @property
    def is_outdated(self) -> bool:
        return any(
            each._route.end_reason is not None or each._runtime.connection.node_died is not None
            for each in self.actors._shards
        )


def keyed_methods(name: str, namespace: str, counts: dict[bytes, int]) -> dict[str, Any] | None:
    """Return the methods of the KeyedActors with a name, or None. This may wait.

    Args:
        counts: the number of shards by the id of the first, from the last lookup of this name. It
            saves a call that would queue behind the calls of that shard's keys.
    """
    if (actors := find_keyed(name, namespace, counts)) is None:
        return None
    return {method: KeyedTarget(actors, method) for method in actors._shards[0]._specs}


def _parse_key(text: str) -> bytes:
    """Pack a key that is given in JSON. Raise OptionError if it is invalid."""
    try:
        return pack_key(_key_from(json.loads(text)))
    except ValueError, TypeError, RecursionError:
        raise OptionError(
            f'[{excerpt(text)}] is no key: give a JSON string or integer, {{"uuid": "..."}},'
            ' {"hex": "..."} for bytes, or an array of those',
            option="key",
        ) from None


def _key_from(value: object) -> object:
    match value:
        case [*items]:
            return (*map(_key_from, items),)
        case {"uuid": str(text)}:
            return UUID(text)
        case {"hex": str(text)}:
            return bytes.fromhex(text)
        case str(text) if "\ufffd" in text:
            raise ValueError("the target is not UTF-8, so different keys could become one")
        case _:
            return value
