"""Inspects or stops a node without becoming its driver.

An AdminClient is not a job and holds no references, so inspecting a node does not change it. The
module must not import zmq, so that `zray-node status` answers within a tenth of a second.
"""

import contextlib
import os
import time
from typing import Any, NamedTuple, Self

from zray import errors
from zray.host.node_directory import new_process_id, running_pid
from zray.host.node_release import refuse_other_release
from zray.net import unix_stream
from zray.protocol import messages
from zray.protocol.codec import Decoder, encode

_TIMEOUT_S = 10.0
_RESTART_WAIT_S = 5.0
_POLL_S = 0.01
_REPLIES = Decoder([messages.RpcReply])
_WELCOME = Decoder([messages.Welcome])


class AdminClient:
    """A connection to the node in ``directory``, usable as a context manager.

    Raises:
        NodeStartError: no node answers there.
        NodeDiedError: the node died, or did not reply within 10 s.
    """

    def __init__(self, directory: str) -> None:
        self.directory = directory
        refuse_other_release(directory)
        deadline = time.monotonic() + _RESTART_WAIT_S
        while True:
            try:
                self.process_id = new_process_id(directory)
                self._control, self._rpc, self.cluster_version = _connect(
                    directory, self.process_id
                )
            except errors.NodeStartError:
                # A restarting node still holds its directory's lock, and will answer shortly.
                if running_pid(directory) is None or time.monotonic() > deadline:
                    raise
                time.sleep(_POLL_S)
            else:
                return

    def query(self, what: str, **arguments: Any) -> Any:
        """Run an INSPECT query (brokers/state_api/node_status.py), and return its result."""
        return self.request(messages.Inspect(what, arguments))

    def voters(self, op: str = "list", node: bytes | None = None) -> list[dict[str, Any]]:
        """Optionally change the GCS voters, and return them.

        Args:
            op: "list", "add", "remove" or "lead".
            node: the node whose voter is added, removed or made the leader. The voter of a dead
                node is named by its own id.
        """
        rows: list[dict[str, Any]] = self.request(messages.Voters(op, node))
        return rows

    def backup(self, cursor: bytes) -> tuple[bytes, bytes]:
        """Return the next cursor and one part of a backup of the GCS tables.

        Pass b"" to get the first part. The returned cursor is b"" after the last part.
        """
        next_cursor, part = self.request(messages.Backup(cursor))
        return next_cursor, part

    def delete_state(self, namespace: str, name: str) -> None:
        """Delete the journal of a named actor that is not running."""
        self.request(messages.DeleteDurableState(namespace, name))

    def kill_actor(self, actor: bytes, *, no_restart: bool) -> bool:
        """Kill an actor's incarnation, wait for its end, and return whether the actor restarts."""
        return bool(self.request(messages.KillActor(actor, no_restart)))

    def kv(self, op: str, namespace: str, *arguments: Any) -> Any:
        """Run an operation on the key-value table."""
        return self.request(messages.Kv(op, [namespace, *arguments]))

    def request(self, rpc: messages.Request) -> Any:
        """Send an RPC, and return its reply or raise its error."""
        try:
            self._rpc.send(encode(rpc, self.cluster_version))
            reply = self._rpc.receive()
        except OSError as error:
            reply, reason = None, str(error)
        else:
            reason = "it closed the connection"
        if reply is None:
            raise errors.NodeDiedError(
                f"the node at {self.directory} does not answer: {reason};"
                " see its node.log, and `zray-node stop --force`"
            )
        message = _REPLIES.decode(reply)
        if message.error is not None:
            from zray.serialization.exceptions import decode_exception

            raise decode_exception(message.error)
        return message.value

    def stop(self, reason: str, timeout_s: float = _TIMEOUT_S) -> bool:
        """Ask the node to stop, and return whether it has begun to within the timeout."""
        self._rpc.socket.settimeout(timeout_s)
        try:
            self._rpc.send(encode(messages.Stop(reason)))
            # If the control channel closed at once, the node could drop the request unread.
            self._rpc.receive()
        except OSError as error:
            return not isinstance(error, TimeoutError)
        finally:
            self._rpc.socket.settimeout(_TIMEOUT_S)
        return True

    def drain(self, node: bytes, timeout_s: float, *, force: bool) -> None:
        """Ask a node to leave its cluster. The "nodes" query shows the progress."""
        try:
            self._rpc.send(encode(messages.DrainNode(node, timeout_s, force)))
        except OSError as error:
            raise errors.NodeDiedError(f"the node at {self.directory} is gone: {error}") from None
        # As in stop(), a reply confirms the request. A node with nothing to drain exits first.
        with contextlib.suppress(errors.NodeDiedError):
            self.query("totals")

    def close(self) -> None:
        self._control.close()
        self._rpc.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class _Streams(NamedTuple):
    control: unix_stream.Channel
    rpc: unix_stream.Channel
    cluster_version: int


def _connect(directory: str, process_id: bytes) -> _Streams:
    """Open the control channel and the RPC stream. Raise NodeStartError if no node answers."""
    path = os.path.join(directory, "node.sock")
    streams: list[unix_stream.Channel] = []
    cluster_version = 0
    try:
        for role in ("observer", "calls"):
            stream = unix_stream.connect(path)
            streams.append(stream)
            stream.socket.settimeout(_TIMEOUT_S)
            stream.send(encode(messages.Hello(process_id, role, os.getpid(), {})))
            if role == "observer":
                if (welcome := stream.receive()) is None:
                    raise ConnectionResetError("it closed the connection")
                # An observer only makes requests, so it also works after a raise beyond its range.
                cluster_version = _WELCOME.decode(welcome).details["cluster_version"]
    except OSError as error:
        for stream in streams:
            stream.close()
        raise errors.NodeStartError(
            f"no node answers at {directory} ({error.strerror or error}): start one with"
            f" `zray-node start --dir {directory}`"
        ) from None
    return _Streams(streams[0], streams[1], cluster_version)
