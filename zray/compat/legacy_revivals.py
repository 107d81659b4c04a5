"""Follows the actors that a cluster of version 5 has revived, which had no address.

Their handles have only an id and a name. Such an id counts as a token, and it is the real one
unless the actor had been revived since. Only the name then leads to the actor.
"""

import sys
from collections.abc import Iterable
from typing import TYPE_CHECKING

from zray import errors
from zray.protocol import messages
from zray.protocol.method_names import SHARD_CODE
from zray.protocol.packing import packb, unpackb

if TYPE_CHECKING:
    from zray.client.core_worker import CoreWorker
    from zray.client.task_context import ExecutionInfo
    from zray.journal.checkpoints import Origin


def adopt_earlier_ids(runtime: CoreWorker, info: ExecutionInfo, origin: Origin) -> None:
    """Direct the own handles and the subscriptions of earlier ids to the running actor.

    A lookup would find it too, but the actor's unfinished calls have counted those handles as one.
    """
    spec, own = info.spec, runtime.actors.own_route(info)
    aliases = runtime.actors.resolver.aliases
    aliases[origin.identity] = aliases[origin.actor] = own
    if spec.name and spec.isolation == "process":  # No other actor's handle loads here.
        aliases[spec.namespace, spec.name] = own
    has_moved = origin.actor not in (info.actor_id, info.identity)
    if has_moved and SHARD_CODE not in spec.methods:  # A shard has its own rows.
        try:
            _move_rows(runtime, origin.actor, info.identity, spec.methods)
        except errors.GcsError as error:  # That must not cost the actor its state.
            text = f"actor {spec.name!r} may have lost its subscriptions: {error}"
            print(f"{text}. Subscribe it again", file=sys.stderr)


def _move_rows(runtime: CoreWorker, old: bytes, new: bytes, methods: Iterable[str]) -> None:
    """Give a revived actor the rows of its earlier id. A repeat after a crash does no harm."""
    from zray.client.kv_table import Table
    from zray.topics.subscriptions import METHOD_STEM_BYTES, Row, digest, rows_of, stem_of

    table, topic_bytes = Table(runtime, messages.TOPICS_NAMESPACE), METHOD_STEM_BYTES // 2
    for key, method in rows_of(table, old, methods).items():
        if (value := table.get(key)) is not None:
            row = Row(*unpackb(value))
            (_actor, *route_fields), *rest = row.method
            value = packb(row._replace(method=[[new, *route_fields], *rest]))
            table.put(stem_of(key[:topic_bytes], new, method, row.prefix) + digest(value), value)
            table.delete(key)
