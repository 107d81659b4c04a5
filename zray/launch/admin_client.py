"""Look at a node, or stop it, without being a driver of it.

What    Observer asks a node's INSPECT questions over unix streams. It is no job, runs nothing and
        holds nothing, so a node does not change by being looked at.
Never   imports zmq: `zray-node status` answers in a tenth of a second.
"""

from __future__ import annotations

import contextlib
import os
import time
from typing import Any, Self

from zray import errors
from zray.host.node_directory import holder_pid, new_process
from zray.host.node_release import refuse_other_release
from zray.net import unix_stream
from zray.protocol import frames, messages

_TIMEOUT_S = 10.0
_NEXT_LIFE_S = 5.0
_POLL_S = 0.01


class Observer:
    """A connection to the node in ``directory``. A context manager.

    Raises:
        NodeStartError: nobody answers there.
        NodeDiedError: the node went away, or did not answer within 10 s.
    """

    def __init__(self, directory: str) -> None:
        self.directory = directory
        refuse_other_release(directory)
        deadline = time.monotonic() + _NEXT_LIFE_S
        while True:
            try:
                self._lifeline, self._calls = _connected(directory)
            except errors.NodeStartError:
                # One that begins another life has its directory, and answers in a moment.
                if holder_pid(directory) is None or time.monotonic() > deadline:
                    raise
                time.sleep(_POLL_S)
            else:
                return

    def ask(self, what: str, **arguments: Any) -> Any:
        """Return the answer to one question of brokers/state_api/node_status.py, as plain types."""
        return self._request(messages.INSPECT, what, arguments)

    def voters(self, op: str = "list", node: bytes | None = None) -> list[dict[str, Any]]:
        """Return who shares the cluster's tables; before that "add", "remove" or "lead".

        Args:
            op: see above.
            node: beside which the one is that is to share them too, or no more, or is to lead. A
                dead node's is named by its own id.
        """
        found: list[dict[str, Any]] = self._request(messages.VOTERS, op, node)
        return found

    def backup(self, place: bytes) -> tuple[bytes, bytes]:
        """Return where the next part of the cluster's tables begins, and this part.

        Args:
            place: b"" for the first part; after the last one b"" is returned.
        """
        following, part = self._request(messages.BACKUP, place)
        return following, part

    def _request(self, kind: int, *fields: Any) -> Any:
        try:
            self._calls.send(frames.pack(kind, *fields))
            reply = self._calls.receive()
        except OSError as error:
            reply, reason = None, str(error)
        else:
            reason = "it closed the connection"
        if reply is None:
            raise errors.NodeDiedError(
                f"the node at {self.directory} does not answer: {reason};"
                " see its node.log, and `zray-node stop --force`"
            )
        packed, value = frames.unpack(reply)[3:5]
        if packed is not None:
            from zray.serialization.exceptions import decode_exception

            raise decode_exception(packed)
        return value

    def stop(self, reason: str) -> None:
        """Ask the node to end; returns when it has begun to, at the latest after 10 s."""
        self._calls.send(frames.pack(messages.STOP, reason))
        # Closing our lifeline at once could overtake the question, which ends with us.
        with contextlib.suppress(OSError):
            self._calls.receive()

    def drain(self, node: bytes, timeout_s: float, *, force: bool) -> None:
        """Ask that a node leave its cluster; "nodes" tells how far that is."""
        self._calls.send(frames.pack(messages.DRAIN_NODE, node, timeout_s, force))
        # As in stop(): an answer says that it has heard us. With nothing to lose it ends before.
        with contextlib.suppress(errors.NodeDiedError):
            self.ask("totals")

    def close(self) -> None:
        """Disconnect."""
        self._lifeline.close()
        self._calls.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


def _connected(directory: str) -> list[unix_stream.Channel]:
    """Return the two streams of an observer; raises NodeStartError where nobody answers."""
    path = os.path.join(directory, "node.sock")
    identity = new_process(directory)
    streams: list[unix_stream.Channel] = []
    try:
        for role in ("observer", "calls"):
            stream = unix_stream.connect(path)
            streams.append(stream)
            stream.socket.settimeout(_TIMEOUT_S)
            stream.send(frames.pack(messages.HELLO, identity, role, os.getpid(), {}))
            if role == "observer" and stream.receive() is None:
                raise ConnectionResetError("it closed the connection")
    except OSError as error:
        for stream in streams:
            stream.close()
        raise errors.NodeStartError(
            f"no node answers at {directory} ({error.strerror or error}): start one with"
            f" `zray-node start --dir {directory}`"
        ) from None
    return streams
