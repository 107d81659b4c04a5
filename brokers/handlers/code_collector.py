"""Deletes the entries of the function table that nothing needs, by concurrent mark and sweep.

Specs name code: those of tasks, actors, journals and jobs. So do values, which pass from job to job
and which no one counts. A cycle therefore asks the holders (code_holders.py):

1. It lists the table's index, and asks every node which entries its specs name.
2. If enough entries remain, the nodes and their processes also search their values for them.
3. After a pause it asks both questions again, because an id may have been in transit from one
   holder to another. This time each process forgets that it has uploaded the entries in question.
4. It deletes the entries that nobody has named, unless one was uploaded again meanwhile.

A cycle needs the answer of every live node and process, and waits for it. Work goes on meanwhile.

The node of the GCS leader collects the GCS's table, and a standalone node its own. In a cluster, a
node's own table is a cache, from which the node deletes what the GCS has deleted.
"""

import logging
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

from zray import errors
from zray.protocol import knobs
from zray.protocol.code_ids import ids_in_text
from zray.protocol.detached_jobs import NAMESPACE, RETRY_PREFIX, JobSpec
from zray.protocol.messages import CodeSearch

from ..code.schedule import POLL_S, Schedule, unreachable
from ..gcs import commands
from ..gcs.code_index import LAST_STAMP, IndexRow
from ..gcs.commands import CODE_INDEX, PAGE_LEN_MAX
from ..processes.futures import gather

if TYPE_CHECKING:
    from ..cluster import Cluster
    from ..node import Node

_log = logging.getLogger(__name__)

_TRANSIT_S = knobs.tunes(2.0, tiny=0.5)
"""The pause between the two marks."""
_COMMANDS_AT_ONCE = knobs.tunes(32, tiny=1)


def start_collectors(node: Node) -> None:
    """Start the collectors of a node that has joined its cluster, or is standalone."""
    if node.cluster is None:
        node.loop.spawn(_StandaloneCollector(node).run())
    else:
        node.loop.spawn(_GcsCollector(node.cluster).run())
        node.loop.spawn(_CacheCollector(node.cluster).run())


class _Collector(ABC):
    """The cycles for one table. The subclasses give the table and the holders."""

    def __init__(self, node: Node) -> None:
        self._node, self._loop = node, node.loop
        self._schedule = Schedule(node.loop.now)
        self._is_indexed = False
        self._marking_s = 0.0

    @property
    def _is_in_charge(self) -> bool:
        return True

    async def _execute(self, command: commands.Command) -> Any:
        """Run a command on the table."""
        await self._loop.sleep(0)
        return self._node.local_tables.run_command(command)

    @abstractmethod
    async def _needed(self, code_ids: set[bytes], search: CodeSearch) -> set[bytes]:
        """Return those of the entries that a holder names."""

    async def run(self) -> None:
        while True:
            await self._loop.sleep(POLL_S)
            if not self._is_in_charge:
                self._is_indexed = False
                continue
            try:
                await self._cycle_if_due()
            except errors.ZrayError as error:  # Such as a lost node or GCS leader.
                _log.debug(f"a collection of code is postponed: {error}")

    async def _cycle_if_due(self) -> None:
        after = None if self._is_indexed else b""
        while after is not None:
            after = await self._execute(commands.CodeIndex(after))
        self._is_indexed = True
        stamp = await self._execute(commands.Get(CODE_INDEX, LAST_STAMP))
        if stamp is None or not self._schedule.is_due(stamp[0], self._loop.now):
            return
        self._marking_s, has_deleted = 0.0, False
        try:
            has_deleted = await self._cycle()
        finally:
            now = self._loop.now
            self._schedule.cycle_ended(now, marking_s=self._marking_s, has_deleted=has_deleted)

    async def _cycle(self) -> bool:
        """Run one cycle, and return whether it has deleted anything."""
        index = await self._read_index()
        garbage = await self._mark(index, set(index), CodeSearch.SPECS)
        if not self._schedule.is_worth_search([index[each] for each in garbage], self._loop.now):
            return False
        garbage = await self._mark(index, garbage, CodeSearch.VALUES)
        if not garbage:
            return False
        await self._loop.sleep(_TRANSIT_S)
        garbage = await self._mark(index, garbage, CodeSearch.SPECS)
        garbage = await self._mark(index, garbage, CodeSearch.FINAL)
        if not garbage:
            return False
        # An entry that was uploaded meanwhile needs the older entries that it names.
        latest = await self._read_index()
        garbage = unreachable(
            latest, (each for each in latest if each not in garbage or latest[each] != index[each])
        )
        deletions = [commands.CodeDelete(each, index[each].stamp) for each in sorted(garbage)]
        return any(await self._execute_all(deletions))

    async def _mark(
        self, index: dict[bytes, IndexRow], garbage: set[bytes], search: CodeSearch
    ) -> set[bytes]:
        """Return what remains of the garbage after one question to the holders."""
        began = self._loop.now
        needed = await self._needed(garbage, search) if garbage else garbage
        self._marking_s += self._loop.now - began
        return garbage & unreachable(index, needed)

    async def _read_index(self) -> dict[bytes, IndexRow]:
        index: dict[bytes, IndexRow] = {}
        after, has_more = LAST_STAMP, True
        while has_more:
            page = await self._execute(commands.Range(CODE_INDEX, b"", PAGE_LEN_MAX, after))
            _revision, rows, has_more = page
            for after, packed, *_revisions in rows:
                index[after] = IndexRow.unpack(packed)
        return index

    async def _execute_all(self, queued: list[commands.CodeDelete]) -> list[Any]:
        results: list[Any] = []
        for start in range(0, len(queued), _COMMANDS_AT_ONCE):
            results += await gather(*map(self._execute, queued[start : start + _COMMANDS_AT_ONCE]))
        return results


async def _named_by_retries(node: Node) -> set[bytes]:
    """Return the code of the detached jobs that may be retried, even if they run nowhere."""
    named: set[bytes] = set()
    for key in await node.shared_tables.kv("keys", [NAMESPACE, RETRY_PREFIX]):
        if packed := await node.shared_tables.kv("get", [NAMESPACE, key]):
            named.update(ids_in_text(repr(JobSpec.unpack(packed).runtime_env)))
    return named


class _StandaloneCollector(_Collector):
    async def _needed(self, code_ids: set[bytes], search: CodeSearch) -> set[bytes]:
        needed = await self._node.code_holders.needed(code_ids, search)
        return needed | await _named_by_retries(self._node)


class _GcsCollector(_Collector):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.node)
        self._cluster = cluster

    @property
    def _is_in_charge(self) -> bool:
        return self._cluster.gcs.has_local_leader and self._node.revival.catalog.is_loaded

    async def _execute(self, command: commands.Command) -> Any:
        return await self._cluster.gcs_tables.request(command)

    async def _needed(self, code_ids: set[bytes], search: CodeSearch) -> set[bytes]:
        holders, living = self._node.code_holders, self._cluster.membership.living
        if self._node.node_id not in living:
            raise errors.ClusterError("this node has not read the table of nodes")
        answers = await gather(*(holders.needed_on(each, code_ids, search) for each in [*living]))
        return (await _named_by_retries(self._node)).union(*answers)


class _CacheCollector(_Collector):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster.node)
        self._cluster = cluster

    async def _needed(self, code_ids: set[bytes], search: CodeSearch) -> set[bytes]:
        if search is CodeSearch.SPECS:
            return await self._node.code_holders.needed(code_ids, search)
        request = self._cluster.gcs_tables.request
        return {each for each in code_ids if await request(commands.Get(CODE_INDEX, each))}
