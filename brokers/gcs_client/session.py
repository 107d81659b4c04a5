"""A client session with the GCS, driven by a node's event loop.

The session numbers its commands and keeps them until they are answered. It retransmits them with
exponential backoff, and at once if the leader changes. The GCS deduplicates them
(brokers/gcs/state_machine.py), so each write runs exactly once and in order. Replies are accepted
only in order, so the unanswered commands always form one contiguous range.

The session also sends the heartbeats that renew the node's lease, and maintains its watches. It
never blocks, opens no socket and reads no clock. Every request ends in a reply or an error.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from msgspec import Struct

from zray.errors import (
    GcsError,
    GcsFencedError,
    GcsSessionLostError,
    GcsUnavailableError,
    LocalProtocolError,
    RemoteProtocolError,
)
from zray.protocol import knobs
from zray.protocol.code_ids import code_hash
from zray.protocol.codec import encode, name_of
from zray.protocol.limits import NODE_LEASE_S_MIN

from ..gcs import commands as gcs_commands
from ..gcs import wire
from ..gcs.apply import function_commands
from ..gcs.commands import (
    CHUNK_BYTES_MAX,
    FUNCTION_CHUNKS_MAX,
    LOAD_BYTES_MAX,
    Command,
    decode_command,
)
from ..processes.futures import Future
from .topic_replica import TopicReplica
from .watches import RANGES_MAX, OnRange, WatchedRanges

REQUEST_TIMEOUT_S = 30.0
HEARTBEAT_INTERVAL_S = 0.25
RESEND_S = 0.5
RESEND_S_MAX = knobs.tunes(4.0)
"""The longest backoff between two retransmissions."""
RESEND_BYTES_PER_S = 16 << 20
"""The assumed throughput, which extends the retransmission timeout of a large queue. Resending
early would only slow it down."""

QUEUE_LEN_MAX = knobs.raises(16_384)
"""The commands of one node that wait for the GCS. A further one raises GcsUnavailableError, and is
not sent."""
QUEUE_BYTES_MAX = knobs.raises(256 << 20)
"""The size of the commands of one node that wait for the GCS, beyond which a further one raises
GcsUnavailableError too."""
WINDOW_LEN_MAX = knobs.waits(4_096, tiny=16)
"""The commands that may be in flight. Further ones wait for replies."""
WINDOW_BYTES_MAX = knobs.waits(8 << 20, tiny=4096)
"""The same limit on their size. A larger command is sent alone."""
MESSAGE_BYTES_MAX = knobs.waits(64 << 10, tiny=1024)
"""The size limit of a message with several commands. It is small so that the GCS can run the first
ones while the others are being sent."""


Done = Callable[[Any, GcsError | None], None]
OnLoads = Callable[[Mapping[bytes, bytes]], None]

_EXPIRE_S = knobs.tunes(0.1)
"""The interval between checks for requests that have timed out."""
_JOINING_COMMANDS = (gcs_commands.LeaseSettings, gcs_commands.Join)
_NOOP = encode(gcs_commands.Noop())


class _PendingRequest(Struct):
    packed: bytes
    done: Done | None
    deadline: float
    kind: type[Command]


def _new_request(command: Command, done: Done | None, deadline: float) -> _PendingRequest:
    return _PendingRequest(encode(command), done, deadline, type(command))


def _check(packed: bytes) -> None:
    """Raise LocalProtocolError if the GCS would refuse a command as malformed."""
    try:
        decode_command(packed)
    except RemoteProtocolError as error:
        raise LocalProtocolError(str(error)) from None


class GcsSession:
    """One process's session with the GCS.

    Args:
        send: sends one frame to the GCS, and returns False if it can't do so now.
        new_id: returns 16 random bytes, as the id of this session and of each later one.
        now: monotonic time in seconds, as in every method.
        client: a description of this client for the GCS's records.
        on_lost: called when the session ends. With GcsFencedError, this node was declared dead and
            must end its actors before it joins again. With GcsSessionLostError, the GCS has lost
            its files or this process was silent for an hour, and the node must join again. By then
            a new session has begun, all pending requests have failed with the same error, and all
            watched ranges are being read again. A node's new requests wait until it has rejoined.
    """

    def __init__(
        self,
        *,
        send: Callable[[bytes], bool],
        new_id: Callable[[], bytes],
        now: float,
        client: str = "",
        on_lost: Callable[[GcsError], None] | None = None,
    ) -> None:
        self._send = send
        self._new_id = new_id
        self._client = client
        self._on_lost = on_lost
        self._now = now
        self._pending: dict[int, _PendingRequest] = {}
        self._held: list[_PendingRequest] | None = None
        """The requests that wait for a join, or None if requests do not wait for it."""
        self._held_bytes = 0
        self._queue_bytes = 0
        self._term = b""
        self._reason = "it has not answered yet"
        self._ranges = WatchedRanges(self._request_for_watch, self._set_watch)
        self.topic_replica = TopicReplica(self._ranges, self._send_soft, now)
        self._on_loads: OnLoads | None = None
        self._loads_version = -1
        self._watched_at = now
        self._is_barrier_pending = False
        """Whether a NOOP is in flight as a barrier: its reply follows all earlier watch events."""
        self._load: bytes | None = None
        self.next_heartbeat_at = now
        self._next_expiry = now
        self.outage_reason = ""
        """The reason why the GCS can't commit now, if the session's owner knows it."""
        self.last_received_at = now
        """The monotonic time of the last frame from the GCS."""
        self.resent = 0
        """The number of retransmitted commands."""
        self._open()

    def _open(self) -> None:
        """Start a new session, and queue the command that opens it."""
        self.session = self._new_id()
        self.incarnation = 0
        self.lease_s = NODE_LEASE_S_MIN
        """The part of the lease in which the node may run actors (gcs/fencing_time.py). The minimum
        is safe until the owner has read the node's row."""
        self.lease_expires_at = 0.0
        self._pending.clear()
        self._queue_bytes = 0
        self._first = self._unsent = self._next = 1
        self._expected, self._expected_at = 0, self._now
        self._progress_at = self._now
        self._resend_s = RESEND_S
        self._enqueue(gcs_commands.SessionOpen(self._client), None, float("inf"))

    # -- requests --------------------------------------------------------------------------------

    def hold_until_joined(self) -> None:
        """Send no request until join() has succeeded. Their timeouts run meanwhile.

        The GCS can fence only a session that is bound to a node.
        """
        self._held = []

    def request(
        self, command: Command, done: Done, *, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> None:
        """Queue a command. `done(result, error)` is called exactly once, never from this method.

        The next flush() or tick() sends it. Commands run in the order of their requests, and a read
        sees all writes that were requested before it.

        Args:
            command: a read or a write from brokers/gcs/commands.py.
            done: receives (result, None) or (None, error). A plain GcsError means that the command
                was refused and wrote nothing. GcsUnavailableError means a timeout, so the command
                may or may not run. For GcsFencedError and GcsSessionLostError, see `on_lost`.
            timeout_s: the seconds to wait for the reply.

        Raises:
            LocalProtocolError: the command is malformed, or is neither a read nor a write.
            GcsUnavailableError: too many requests are pending (backpressure). It was not sent.
        """
        request = _new_request(command, done, self._now + timeout_s)
        _check(request.packed)
        if not isinstance(command, gcs_commands.Write | gcs_commands.Read):
            raise LocalProtocolError(f"{name_of(request.kind)} is not a sequenced command")
        is_joining = isinstance(command, _JOINING_COMMANDS)
        nbytes = self._queue_bytes + self._held_bytes
        if not is_joining and (self.unanswered >= QUEUE_LEN_MAX or nbytes >= QUEUE_BYTES_MAX):
            if self.unanswered >= QUEUE_LEN_MAX:
                knobs.reached("QUEUE_LEN_MAX")
            if nbytes >= QUEUE_BYTES_MAX:
                knobs.reached("QUEUE_BYTES_MAX")
            raise GcsUnavailableError(
                f"{self.unanswered} commands ({nbytes} bytes) wait for the GCS already"
                f" ({self.outage_reason or self._reason}); nothing was sent, try again when it"
                " answers"
            )
        if self._held is None or is_joining:
            self._append(request)
        else:
            self._held.append(request)
            self._held_bytes += len(request.packed)

    def call(self, command: Command, *, timeout_s: float = REQUEST_TIMEOUT_S) -> Future[Any]:
        """Queue a command as request() does, for a coroutine that awaits the result."""
        reply: Future[Any] = Future()
        self.request(command, reply.complete, timeout_s=timeout_s)
        return reply

    def _enqueue(self, command: Command, done: Done | None, deadline: float) -> None:
        self._append(_new_request(command, done, deadline))

    def _append(self, request: _PendingRequest) -> None:
        if not self._pending:
            self._progress_at = self._now
        self._pending[self._next] = request
        self._queue_bytes += len(request.packed)
        self._next += 1

    def _request_for_watch(self, command: Command, done: Done) -> None:
        """Queue a watch's command. It has no deadline, as no caller could handle a timeout."""
        self._enqueue(command, done, float("inf"))

    @property
    def unanswered(self) -> int:
        """The number of pending commands."""
        return len(self._pending) + len(self._held or ())

    # ------------------------------------------------------------------------------- conveniences

    def join(
        self,
        node_id: bytes,
        done: Done,
        *,
        addresses: Mapping[str, str],
        resources: Mapping[str, float],
        labels: Mapping[str, str],
        host: str = "",
        pid: int = 0,
        role: str = "node",
    ) -> None:
        """Bind this session to a node. `done` receives the node's new incarnation.

        Heartbeats then renew the lease. `lease_expires_at` is counted from the sending of the last
        answered heartbeat, so it always precedes the time at which the GCS declares the node dead.

        Raises:
            GcsUnavailableError: as for request().
        """
        sent_at = self._now

        def on_reply(result: Any, error: GcsError | None) -> None:
            if error is None:
                self.incarnation = result
                self.lease_expires_at = max(self.lease_expires_at, sent_at + self.lease_s)
                self.next_heartbeat_at = self._now
                held, self._held, self._held_bytes = self._held, None, 0
                for request in held or ():
                    self._append(request)
            done(result, error)

        fields = (node_id, dict(addresses), dict(resources), dict(labels), host, pid, role)
        # No deadline: a node may wait for a quorum for days.
        self.request(gcs_commands.Join(*fields), on_reply, timeout_s=float("inf"))

    def set_load(self, row: bytes) -> bool:
        """Report this node's load. Heartbeats repeat the report in case it is lost.

        Returns False if the report is too large. The GCS would refuse every heartbeat with it.
        """
        if len(row) > LOAD_BYTES_MAX:
            knobs.reached("LOAD_BYTES_MAX")
            return False
        self._load = row
        if self.incarnation:
            self._send_soft(gcs_commands.Load(row))
        return True

    def put_function(
        self, code: bytes, done: Done, *, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> bytes:
        """Store code in chunks and return its hash. `done` receives whether the code was new.

        Raises:
            LocalProtocolError: the code is larger than 100 MiB.
            GcsUnavailableError: as for request(). The code is then not visible under its hash.
        """
        function_id = code_hash(code)
        *chunks, last = function_commands(function_id, code)
        if len(chunks) >= FUNCTION_CHUNKS_MAX:
            knobs.reached("FUNCTION_CHUNKS_MAX")
            raise LocalProtocolError(
                f"a function of {len(code)} bytes is refused: the bound is "
                f"{FUNCTION_CHUNKS_MAX * CHUNK_BYTES_MAX}; put the data into the object store, pass"
                " its ref"
            )
        for chunk in chunks:
            # If a chunk is refused, the last command fails too and reports that to `done`.
            self.request(chunk, lambda _result, _error: None, timeout_s=timeout_s)
        self.request(last, done, timeout_s=timeout_s)
        return function_id

    def get_function(
        self, function_id: bytes, done: Done, *, timeout_s: float = REQUEST_TIMEOUT_S
    ) -> None:
        """Read code by its hash. `done` receives the bytes, or None if the hash is unknown.

        Raises:
            GcsUnavailableError: as for request().
        """
        self._request_chunk(function_id, [], self._now + timeout_s, done)

    def _request_chunk(
        self, function_id: bytes, parts: list[bytes], deadline: float, done: Done
    ) -> None:
        """Request the chunk that follows `parts`, and then the rest of the code."""

        def on_chunk(result: Any, error: GcsError | None) -> None:
            if error is not None or result is None:
                done(None, error)
                return
            code_bytes, chunk = result
            parts.append(chunk)
            if len(parts) * CHUNK_BYTES_MAX < code_bytes:
                try:
                    self._request_chunk(function_id, parts, deadline, done)
                except GcsUnavailableError as full:
                    done(None, full)
                return
            code = b"".join(parts)
            if code_hash(code) != function_id:
                done(
                    None, GcsError(f"code {function_id.hex()} is damaged in the GCS; put it again")
                )
                return
            done(code, None)

        command = gcs_commands.FunctionGet(function_id, len(parts))
        self.request(command, on_chunk, timeout_s=max(0.0, deadline - self._now))

    # ---------------------------------------------------------------------------------- watching

    def watch(self, table: str, prefix: bytes, on_range: OnRange) -> None:
        """Watch a range: `on_range` gets its content, and then each change once and in order.

        If the GCS has compacted changes that are missing here, `on_range` gets the whole range
        again, with `reset`.

        Raises:
            LocalProtocolError: the table is unknown, or there are RANGES_MAX watches already.
        """
        _check(encode(gcs_commands.Watch(table, prefix, 0)))
        if self._ranges.is_full:
            knobs.reached("RANGES_MAX")
            raise LocalProtocolError(
                f"a watch beyond {RANGES_MAX} of one session is refused: watch a shorter prefix "
                "that covers several of them"
            )
        self._ranges.add(table, prefix, on_range)

    def unwatch(self, table: str, prefix: bytes) -> None:
        self._ranges.remove(table, prefix)
        self._set_watch(gcs_commands.Unwatch(table, prefix))

    def catch_up(self, table: str, prefix: bytes, done: Callable[[], None]) -> None:
        """Read a watched range again, and call `done` once the local copy is up to date.

        A reply alone does not prove that, because a new leader sends watch events after its
        replies.
        """
        # A write precedes the read, because only a current leader can commit it.
        self._enqueue(gcs_commands.Noop(), None, float("inf"))
        self._ranges.reread(table, prefix, done)

    def watch_loads(self, on_loads: OnLoads) -> None:
        """Subscribe to the load reports of all nodes, and then to their changes."""
        self._on_loads = on_loads
        self._watch_loads()

    def _watch_loads(self) -> None:
        self._loads_version = -1
        self._set_watch(gcs_commands.Watch("load", b"", 0))

    def _set_watch(self, command: Command) -> None:
        """Send WATCH or UNWATCH. If it is lost, the next heartbeat reply reveals that."""
        self._watched_at = self._now
        self._send_soft(command)

    def _send_soft(self, command: Command) -> None:
        packed = encode(command)
        self._send(encode(wire.Soft(self.session, self._first, [packed])))

    def _renew_watches(self) -> None:
        if self._on_loads is not None:
            self._watch_loads()
        self._ranges.renew_all()

    # --------------------------------------------------------------------------------- receiving

    def on_progress(self, now: float) -> None:
        """Postpone retransmission while a large frame arrives, as it may hold the replies."""
        self.last_received_at = self._progress_at = now

    def on_frame(self, frame: bytes, now: float) -> None:
        """Handle one frame from the GCS, and run the callbacks of the answered requests.

        Raises:
            RemoteProtocolError: the frame is malformed. It is ignored.
        """
        message = wire.decode_from_gcs(frame)
        term = message.term
        if term < self._term:
            return  # The frame comes from a deposed leader.
        self._now = now
        self.last_received_at = now
        if isinstance(message, wire.Replies):
            self._reason = "it answers slowly"
        if term != self._term:
            self._on_new_term(term)
        if isinstance(message, wire.Events):
            self._ranges.on_events(
                message.table, message.prefix, message.after, message.upto, message.changes
            )
        elif isinstance(message, wire.Compacted):
            self._ranges.on_compacted(message.table, message.prefix)
        elif isinstance(message, wire.Loads):
            self._handle_loads(message.first_version, message.last_version, message.reports)
        elif isinstance(message, wire.ToSession) and message.session == self.session:
            self._handle_session_message(message)

    def _handle_session_message(self, message: wire.ToSession) -> None:
        """Handle a message that is addressed to this session."""
        if isinstance(message, wire.Replies):
            self._handle_replies(message.first, message.replies)
        elif isinstance(message, wire.Expected):
            number = message.number
            # After a loss the GCS refuses every later message, but one retransmission is enough.
            is_new = number != self._expected or self._now - self._expected_at > RESEND_S / 2
            if is_new and self._first <= number < self._unsent:
                self._expected, self._expected_at = number, self._now
                self._retransmit(number)
        elif isinstance(message, wire.Renewed):
            self._align_heartbeats(message.stamp, message.received_at)
            self._handle_heartbeat_reply(message.stamp, message.incarnation, message.watches)
        elif isinstance(message, wire.ReadLeaseGranted):
            self.topic_replica.on_granted(message.stamp, message.revision)
        elif isinstance(message, wire.BarrierPassed):
            self.topic_replica.on_barrier_passed(message.number)
        elif isinstance(message, wire.Refused):
            error_class = GcsFencedError if message.reason == "fenced" else GcsSessionLostError
            self._restart(error_class(message.text))
        elif isinstance(message, wire.Unavailable):
            self._reason = message.text

    def _on_new_term(self, term: bytes) -> None:
        """Resend the requests and the watches to a new leader, which knows neither."""
        is_first = not self._term
        self._term = term
        self._loads_version = -1
        if not is_first:
            self._retransmit(self._first)
            self._renew_watches()

    def _handle_replies(self, first: int, replies: list[list[Any]]) -> None:
        session = self.session
        for number, (ok, value) in enumerate(replies, first):
            if session != self.session:
                return  # A reply has ended the session.
            if number < self._first or number >= self._unsent:
                continue
            if number > self._first:
                # An earlier reply was lost. The retransmission brings both, in order.
                if self._now - self._progress_at > RESEND_S / 2:
                    self._retransmit(self._first)
                return
            self._complete(number, ok, value)

    def _complete(self, number: int, ok: bool, value: Any) -> None:
        request = self._pending.pop(number)
        self._queue_bytes -= len(request.packed)
        self._first = number + 1
        self._progress_at = self._now
        self._resend_s = RESEND_S
        if ok:
            if request.done is not None:
                request.done(value, None)
            return
        error = _error_of(value)
        if isinstance(error, GcsFencedError):
            self._restart(error, request.done)
        elif request.done is not None:
            request.done(None, error)

    def _align_heartbeats(self, stamp: float, received_at: float) -> None:
        """Time the next heartbeat to arrive at a multiple of the interval on the leader's clock.

        The heartbeats of all nodes then arrive together (timer coalescing). A wake-up costs the
        head several times as much as a message.
        """
        if self.next_heartbeat_at == stamp + HEARTBEAT_INTERVAL_S:  # No later one is due or sent.
            self.next_heartbeat_at -= math.remainder(received_at, HEARTBEAT_INTERVAL_S)

    def _handle_heartbeat_reply(
        self, stamp: float, incarnation: int, watches: list[tuple[str, bytes, int]]
    ) -> None:
        if incarnation and incarnation == self.incarnation:
            self.lease_expires_at = max(self.lease_expires_at, stamp + self.lease_s)
        elif self.incarnation:
            # The GCS renews the lease once it knows that replies arrive.
            self.next_heartbeat_at = self._now
        if stamp > self._watched_at:
            self._check_positions(
                {(table, prefix): reported for table, prefix, reported in watches}
            )

    def _check_positions(self, reported: dict[tuple[str, bytes], int]) -> None:
        """Detect lost events by comparing the GCS's watch positions with the local ones."""
        if self._positions().keys() - reported.keys():
            self._renew_watches()
        elif self._is_behind(reported) and not self._is_barrier_pending:
            # The heartbeat reply may have overtaken the events, but a command's reply can't.
            self._is_barrier_pending = True
            self._enqueue(gcs_commands.Noop(), partial(self._on_barrier, reported), float("inf"))

    def _on_barrier(
        self, reported: dict[tuple[str, bytes], int], _: Any, error: GcsError | None
    ) -> None:
        self._is_barrier_pending = False
        if error is None and self._is_behind(reported):
            self._renew_watches()

    def _positions(self) -> dict[tuple[str, bytes], int]:
        """Return the local position of each watch."""
        positions = self._ranges.positions()
        if self._on_loads is not None:
            positions["load", b""] = self._loads_version
        return positions

    def _is_behind(self, reported: dict[tuple[str, bytes], int]) -> bool:
        return any(
            position < reported.get(range_key, position)
            for range_key, position in self._positions().items()
        )

    def _handle_loads(self, first: int, last: int, rows: dict[bytes, bytes]) -> None:
        if self._on_loads is None or last < self._loads_version:
            return
        if first > self._loads_version + 1:
            self._watch_loads()  # Some reports were lost.
            return
        self._loads_version = last
        if rows:
            self._on_loads(rows)

    def _restart(self, error: GcsError, done: Done | None = None) -> None:
        """Fail all pending requests, and start a new session."""
        failed = [done, *(request.done for request in self._pending.values())]
        if self.incarnation:
            self.hold_until_joined()  # A dead node's retries would otherwise bypass the fence.
        self._open()
        self._ranges.reread_all()
        self.topic_replica.drop_lease()
        for callback in failed:
            if callback is not None:
                callback(None, error)
        if self._on_lost is not None:
            self._on_lost(error)

    # ----------------------------------------------------------------------------------- sending

    def _retransmit(self, number: int) -> None:
        """Retransmit from this sequence number on."""
        if number < self._unsent:
            self.resent += self._unsent - number
            self._unsent = number
            self.flush()

    def on_rerouted(self) -> None:
        """Retransmit requests and watches after a change of route, which may have lost messages."""
        self._retransmit(self._first)
        self._renew_watches()

    def flush(self) -> None:
        """Send the queued requests. Call this once per loop iteration, to batch them."""
        window = WINDOW_BYTES_MAX
        end = min(self._next, self._first + WINDOW_LEN_MAX)
        while self._unsent < end:
            size, last = 0, self._unsent
            batch: list[bytes] = []
            while last < end:
                packed = self._pending[last].packed
                if batch and size + len(packed) > MESSAGE_BYTES_MAX:
                    knobs.reached("MESSAGE_BYTES_MAX")
                    break
                batch.append(packed)
                size += len(packed)
                last += 1
            if self._in_flight_bytes(window) + size > window and self._unsent > self._first:
                knobs.reached("WINDOW_BYTES_MAX")
                return
            if not self._send(
                encode(wire.Commands(self.session, self._first, self._unsent, batch))
            ):
                return
            self._unsent = last
            if last == end < self._next:
                knobs.reached("WINDOW_LEN_MAX")

    def _in_flight_bytes(self, limit: int) -> int:
        """Return the bytes in flight, only precisely enough to compare them with `limit`."""
        if self._queue_bytes <= limit:
            return 0
        size = 0
        for number in range(self._first, self._unsent):
            size += len(self._pending[number].packed)
            if size > limit:
                break
        return size

    def tick(self, now: float) -> None:
        """Run heartbeats, timeouts and retransmissions. Call this about ten times a second."""
        self._now = now
        if now >= self._next_expiry:
            self._next_expiry = now + _EXPIRE_S
            self._expire(now)
            self._expire_held(now)
            self._ranges.tick()
        self.topic_replica.tick(now)
        timeout_s = self._resend_s + self._queue_bytes / RESEND_BYTES_PER_S
        if self._unsent > self._first and now - self._progress_at >= timeout_s:
            # Exponential backoff keeps retransmissions from slowing a slow GCS further.
            self._progress_at = now
            self._resend_s = min(self._resend_s * 2, RESEND_S_MAX)
            self._retransmit(self._first)
        if now >= self.next_heartbeat_at:
            self.next_heartbeat_at = now + HEARTBEAT_INTERVAL_S
            heartbeat = encode(gcs_commands.Renew(now, now - self.last_received_at, self._load))
            self._send(encode(wire.Soft(self.session, self._first, [heartbeat])))
        self.flush()

    def _expire(self, now: float) -> None:
        expired = [
            (number, request)
            for number, request in self._pending.items()
            if request.deadline <= now and request.done is not None
        ]
        for number, request in expired:
            # The sequence number must still be used, but a retransmission must not run the command
            # late.
            self._pending[number] = _PendingRequest(_NOOP, None, float("inf"), request.kind)
            self._queue_bytes += len(_NOOP) - len(request.packed)
        silent_s = now - self.last_received_at
        for _, request in expired:
            if request.done is not None:
                text = (
                    f"the GCS has not answered {name_of(request.kind)} in time"
                    f" ({self.outage_reason or self._reason}; last heard "
                    f"{silent_s:.1f} s ago), which may or may not have happened; look at the GCS "
                    "process and its log, then try again"
                )
                request.done(None, GcsUnavailableError(text))

    def _expire_held(self, now: float) -> None:
        if not self._held:
            return
        expired = [request for request in self._held if request.deadline <= now]
        self._held = [request for request in self._held if request.deadline > now]
        for request in expired:
            self._held_bytes -= len(request.packed)
            text = (
                f"this node has not joined its cluster, so {name_of(request.kind)} was not sent"
                f" to the GCS ({self.outage_reason or self._reason}): check that the head is"
                " running and that this machine reaches it (`zray-node doctor`), then try again"
            )
            assert request.done is not None
            request.done(None, GcsUnavailableError(text))

    def check(self) -> None:
        """Raise AssertionError if an invariant is violated."""
        assert list(self._pending) == list(range(self._first, self._next)), (
            "the sequence numbers have a gap"
        )
        assert self._first <= self._unsent <= self._next
        assert self._held_bytes == sum(len(request.packed) for request in self._held or ())
        assert self._queue_bytes == sum(len(request.packed) for request in self._pending.values())


def _error_of(value: Any) -> GcsError:
    """Convert an error reply into an exception."""
    well_formed = type(value) is list and len(value) == 2 and type(value[1]) is str
    code, text = value if well_formed else ("internal", repr(value))
    if code == "fenced":
        return GcsFencedError(text)
    if code in ("malformed", "internal"):
        return GcsError(f"the GCS could not do it ({code}): {text}; report this")
    return GcsError(text)
