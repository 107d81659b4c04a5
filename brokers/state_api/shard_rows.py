"""The query "shards": the running shards of KeyedActors, with their keys and timers."""

from typing import TYPE_CHECKING, Any

from zray.protocol.rows import ShardCounts

if TYPE_CHECKING:
    from ..node import Node


async def local_shards(node: Node, _arguments: dict[str, Any]) -> list[Any]:
    """Return the workers that have not replied, and then a row for each shard on this node."""
    workers = [key for key, each in node.processes.by_id.items() if each.role == "worker"]
    states, missing = await node.process_queries.query(workers, None)
    silent = {each.hex(): why for each, why in missing.items() if each in node.processes.by_id}
    shards = [ShardCounts(*row) for state in states.values() for row in state.get("shards", ())]
    return [
        {"silent": silent},
        *(each._asdict() | {"node_id": node.node_id.hex()} for each in shards),
    ]
