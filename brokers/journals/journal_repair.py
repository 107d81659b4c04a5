"""Replaces a damaged or missing journal with the other copy of an actor with survives="node".

The other copy is the replica, or after a move the primary copy on the actor's previous node. Either
has every released reply, so a restart from it is as exact as a failover. The copy is verified while
it is sent (zray/journal/journal_copy.py), and replaces the local files only once it is complete.
"""

import logging
from dataclasses import dataclass
from typing import TYPE_CHECKING

from zray.errors import ClusterError
from zray.journal.journal import DamagedFileError, journal_path
from zray.journal.journal_files import JournalPart, drop_partial
from zray.net.peer_router import Payload
from zray.protocol import peer_messages
from zray.protocol.ids import ActorId, NodeId

from ..processes.futures import Future, start

if TYPE_CHECKING:
    from ..actor_manager.manager import ActorManager
    from ..actor_manager.spec_replication import SpecReplication
    from ..peers.members import Members
    from ..peers.successors import Successors
    from .journal_replication import JournalReplication

_log = logging.getLogger(__name__)

_NO_COPY = "no other reachable node has an up-to-date copy"


class _Fetch:
    """A copy on its way to this node."""

    def __init__(self, node: NodeId) -> None:
        self.node = node
        self.stored: Future[str] | None = None
        """The result of storing the latest part: the text of an error, or ""."""
        self.has_failed = False


@dataclass(eq=False)
class JournalRepair:
    """Both sides of the repair of journals on one node."""

    _members: Members
    _successors: Successors
    _manager: ActorManager
    _specs: SpecReplication
    _replication: JournalReplication
    _directory: str

    def __post_init__(self) -> None:
        self.fetches: dict[ActorId, _Fetch] = {}
        self._members.on_request(peer_messages.FetchJournal, self._on_fetch)
        self._members.on(peer_messages.JournalCopy, self._on_part)

    async def fetch(self, actor: ActorId, replica_node: NodeId | None = None) -> str:
        """Replace the local copy. Return the text of an error, or ""."""
        owned = self._manager.actors.get(actor)
        previous = b"" if owned is None else owned.previous_node
        node = previous if previous in self._members else replica_node or b""
        if not (problem := await self.copy_from(node, actor, is_primary=node == previous)):
            _log.warning(
                f"the damaged journal of actor {actor.hex()} is replaced from {node.hex()}"
            )
        return problem

    async def copy_from(self, node: NodeId, actor: ActorId, *, is_primary: bool) -> str:
        """Fetch a node's copy. Return the text of an error, or ""."""
        if not node or node not in self._members or actor in self.fetches:
            return _NO_COPY
        self._replication.stop(actor)
        self.fetches[actor] = fetch = _Fetch(node)
        request = peer_messages.FetchJournal(actor=actor, is_primary=is_primary)
        try:
            reply = await self._members.request(node, request, peer_messages.JournalLinked)
            problem = reply.error or (await fetch.stored if fetch.stored else _NO_COPY)
        except ClusterError as error:
            problem = str(error)
        finally:
            del self.fetches[actor]
        if problem:
            drop_partial(journal_path(self._directory, actor))
            return f"the copy on node {node.hex()} is no help: {problem}"
        return ""

    def _on_part(self, peer: NodeId, message: peer_messages.JournalCopy, *data: Payload) -> None:
        fetch = self.fetches.get(message.actor)
        if fetch is not None and fetch.node == peer and not fetch.has_failed:
            part = self._replication.part_of(message, *data)
            fetch.stored = start(self._store(message.actor, part, fetch))

    async def _store(self, actor: ActorId, part: JournalPart, fetch: _Fetch) -> str:
        try:
            await self._replication.restore_part(actor, part)
        except (OSError, DamagedFileError) as error:
            fetch.has_failed = True
            return str(error)
        return ""

    def _has_current_copy(self, peer: NodeId, message: peer_messages.FetchJournal) -> bool:
        actor = self._manager.actors.get(message.actor)
        if actor is not None:
            return actor.has_replica and actor.journal_node == peer
        if self._successors.owner_node_of(message.actor) != peer:
            return False
        return message.is_primary or self._specs.has_journal(peer, message.actor)

    async def _on_fetch(
        self, peer: NodeId, message: peer_messages.FetchJournal
    ) -> peer_messages.JournalLinked:
        if not self._has_current_copy(peer, message):
            return peer_messages.JournalLinked(error="it is not up to date")
        try:
            is_sent = await self._replication.send_copy(
                peer, peer_messages.JournalCopy, message.actor, lambda: True
            )
        except (OSError, DamagedFileError) as error:
            return peer_messages.JournalLinked(error=str(error))
        return peer_messages.JournalLinked(error="" if is_sent else "its link has closed")
