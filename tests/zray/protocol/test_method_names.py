"""Tests the method field of a call against its documented encodings."""

import msgpack
import pytest

from zray.protocol.method_names import (
    CLIENT,
    IdempotencyKey,
    client_of,
    idempotency_bytes_of,
    method_field,
    target_of,
    with_idempotency_key,
)

PARENT, FINISHED = b"p" * 16, [b"f" * 16]


@pytest.mark.parametrize("group", ["", "io"])
@pytest.mark.parametrize("options", [{}, {"name": "x"}])
@pytest.mark.parametrize("addressing", [{}, {"key": b"k"}, {CLIENT: ["ann", "1"], "key": b""}])
@pytest.mark.parametrize("position", [None, 1, 1 << 61])
def test_a_field_decodes_to_its_parts(group, options, addressing, position):
    field = address = method_field("add", group, options | addressing)
    mark = None if position is None else IdempotencyKey(PARENT, position, FINISHED)
    if mark is not None:
        field = with_idempotency_key(address, mark)
        stored = ["add", group, options | addressing, [FINISHED, PARENT, position]]
        assert msgpack.unpackb(field) == stored
    target = target_of(field)
    assert (target.name, target.group, target.options) == ("add", group, options)
    assert (target.key, target.idempotency_key) == (addressing.get("key"), mark)
    assert (target.address, target.method) == (address, method_field("add", group, options))
    assert client_of(field) == addressing.get(CLIENT)
    assert (PARENT in idempotency_bytes_of(field)) == (mark is not None)


def test_the_cache_shares_no_position_between_calls():
    fields = [with_idempotency_key("add", IdempotencyKey(PARENT, each, [])) for each in (1, 2)]
    assert [each.idempotency_key.position for each in [*map(target_of, fields)]] == [1, 2]
