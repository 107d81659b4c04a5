"""The sockets, locks and session of one driver or worker, and whether they are still usable.

A process has three connections to its node: the message transport, which also reaches other
processes directly; a stream for RPCs; and a control channel whose end of file means that the node
has died. Sender, Receiver and RpcClient move the data.
"""

import os
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from zray import errors
from zray.client.leader_follower import Followers
from zray.host import node_directory
from zray.host.resources import has_spare_cpus
from zray.interrupts.locks import OwnedRLock, RepairingLock
from zray.interrupts.reentrancy import REENTRANT, is_within_another_call
from zray.net import unix_stream
from zray.net.direct_transport import DirectTransport
from zray.net.endpoints import ipc_endpoint
from zray.net.fds import links_allowed
from zray.net.retry import retry_on_resource_error
from zray.net.rpc_stream import RpcStream
from zray.net.wakeup_fd import WakeupFd
from zray.protocol import messages, outcome, version
from zray.protocol.codec import Decoder, encode, kinds_of, name_of
from zray.protocol.ids import JOB_VARIABLE
from zray.protocol.limits import WORKER_START_TIMEOUT_S
from zray.protocol.roles import Role
from zray.serialization.exceptions import encode_exception
from zray.session.session import Session

_CONTROL = Decoder(kinds_of(messages.Control))
_NODE_EXIT_S = 0.5
"""An exiting node closes its connections first and releases its directory last."""


class Connection:
    """Connects a process to its node. If the constructor raises, it leaves nothing open.

    Args:
        directory: the node's directory, which holds its sockets.
        process: the id of this process.
        role: "driver" or "worker".
        details: further fields of HELLO.
    """

    def __init__(self, directory: str, process: bytes, role: str, details: dict[str, Any]) -> None:
        self.directory = directory
        self.process = process
        self.role = role
        self.pid = os.getpid()
        self.lock = RepairingLock()
        """Guards the session."""
        self.send_lock = OwnedRLock()
        self.read_lock = OwnedRLock()
        """Held by the one thread that reads the transport."""
        self.rpc_lock = OwnedRLock()
        """Held by a thread from its request until the reply."""
        self.followers = Followers()
        self.control_handlers: dict[type[messages.Control], Callable[[Any], None]] = {
            messages.VersionChanged: self._on_version_changed
        }
        self.control_count = 0
        """The number of messages that the control channel has delivered."""
        self.closed = False
        self.node_died: str | None = None
        """Why the node is unreachable, once it is."""
        self.keeps_results = False
        """Results stay readable after the session, for the callbacks of an embedding program."""
        self._io_thread_failed = False
        self.was_interrupted = False
        """An exception has ended an operation half way; the I/O thread completes it."""
        # A worker retries while the kernel lacks descriptors or buffers, because its exit would
        # lose the tasks that were sent to it. A driver gets the error at once.
        self.retry_s = WORKER_START_TIMEOUT_S if role == "worker" else 0.0
        with ExitStack() as opened:
            self._open(details, opened)
            opened.pop_all()
        self.session = Session(process, self.node, _error_outcome)
        self.lock.repair = self.session.repair_after_interrupt

    def _open(self, details: dict[str, Any], opened: ExitStack) -> None:
        self.wakeup = retry_on_resource_error(WakeupFd, self.retry_s)
        opened.callback(self.wakeup.close)
        endpoint = ipc_endpoint(self.directory, self.process.hex())
        bind = partial(DirectTransport, endpoint, self.process, on_backlog=self.wakeup.set)
        self.transport = retry_on_resource_error(bind, self.retry_s)
        opened.callback(self.transport.close)
        connect = partial(unix_stream.connect, os.path.join(self.directory, "node.sock"))
        self.control = retry_on_resource_error(connect, self.retry_s)
        opened.callback(self.control.close)
        own = {"endpoint": endpoint, "release": version.own_release(), "links": links_allowed()}
        self.welcome = self._handshake(own | details)
        self.node: bytes = self.welcome["node"]
        self.transport.authorize(self.welcome["secret"], self.node)
        # A driver may run in another cgroup than its node.
        is_allowed = self.welcome["spin"] and (self.role != "driver" or has_spare_cpus())
        self.transport.set_spinning(is_allowed)
        self.rpc_stream = RpcStream(retry_on_resource_error(connect, self.retry_s).socket)
        opened.callback(self.rpc_stream.close)
        self.rpc_stream.send([encode(messages.Hello(self.process, "calls", self.pid, {}))])
        retry_on_resource_error(
            partial(self.transport.connect_node, self.welcome["endpoint"]), self.retry_s
        )

    def _handshake(self, details: dict[str, Any]) -> dict[str, Any]:
        self.control.send(encode(messages.Hello(self.process, self.role, self.pid, details)))
        reply = self.control.receive()
        if reply is None:
            raise errors.NodeStartError(
                "the node closed the connection at HELLO: it belongs to another user, or it is"
                " shutting down"
            )
        message = _CONTROL.decode(reply)
        if not isinstance(message, messages.Welcome):
            raise errors.RemoteProtocolError(f"the reply to HELLO was {name_of(type(message))}")
        cluster_version = message.details["cluster_version"]
        if reason := version.own_release().refusal(cluster_version):
            raise errors.NodeStartError(f"this program can't use {self.directory}: {reason}")
        version.use(cluster_version)
        return message.details

    def _on_version_changed(self, message: messages.VersionChanged) -> None:
        """Follow a raise. It may have overtaken the registration of an older driver."""
        version.use(message.version)
        if reason := version.own_release().refusal(message.version):
            self.node_lost(reason)

    @property
    def job(self) -> bytes:
        """The id of the job's driver; empty in a worker that has no job yet."""
        if self.role == "worker":
            return bytes.fromhex(os.environ.get(JOB_VARIABLE, ""))
        return self.process

    def read_control(self, *, may_wait: bool) -> None:
        """Handle the messages on the control channel, and the node's death if it has ended."""
        received, is_open = self.control.drain()
        for packed in received:
            self.control_count += 1
            message = _CONTROL.decode(packed)
            handler = self.control_handlers.get(type(message))
            if handler is not None:
                handler(message)
        if not is_open and not self.closed:
            self.node_lost(_why_disconnected(self.directory, may_wait=may_wait))
            self.closed = True

    # -- interrupts (zray/interrupts/__init__.py has the design) ----------------------------------

    def is_reentered(self) -> bool:
        """Return whether a finalizer or signal handler has interrupted zray in this thread.

        Call this if the thread already holds a lock. If it is not a re-entry, an earlier exception
        has leaked the lock, and this method releases it.
        """
        if is_within_another_call(sys._getframe(1)):
            return True
        self.transport.release_after_interrupt()
        for lock in (self.lock, self.send_lock, self.rpc_lock, self.read_lock):
            lock.release_all()
        return False

    def refuse_reentry(self) -> None:
        """Raise ReentrantWaitError on a re-entry, for operations that cannot be deferred."""
        if (self.lock._is_owned() or self.send_lock._is_owned()) and self.is_reentered():
            raise errors.ReentrantWaitError(REENTRANT)

    def after_interrupt(self) -> None:
        """Release the locks that this thread still holds while an exception leaves zray.

        The next caller or the I/O thread completes the interrupted operation.
        """
        if (
            self.lock._is_owned()
            or self.send_lock._is_owned()
            or self.rpc_lock._is_owned()
            or self.read_lock._is_owned()
            or self.transport.is_held
        ):
            self.is_reentered()
            self.followers.promote_next()
        elif not self.transport.was_interrupted:
            return
        self.was_interrupted = True
        self.wakeup.set()

    # -- failure and shutdown --------------------------------------------------------------------

    def check_usable(self) -> None:
        """Raise a typed error after a fork, the node's death or a shutdown."""
        if os.getpid() != self.pid:
            raise errors.ForkedProcessError(
                "zray was initialised before this process was forked, and its sockets do not"
                " survive a fork: call zray.init() in the child, or start it with 'spawn'"
            )
        if self.node_died is not None:
            raise self.died_error()
        if self.closed:
            raise errors.NotInitializedError(
                "zray.shutdown() was called, and the refs and handles from before it are invalid:"
                " call zray.init(), and create them again"
            )

    def died_error(self) -> errors.ZrayError:
        """Return the error that operations raise after node_lost()."""
        if self._io_thread_failed:
            return errors.InternalError(
                f"{self.node_died}: call zray.shutdown(), then zray.init() again"
            )
        text = f"the node at {self.directory} is gone: {self.node_died}"
        if self.welcome["role"] == Role.CLIENT:
            text += ". It was this program's link to its cluster: call zray.init() again"
        return errors.NodeDiedError(text)

    def io_thread_failed(self, error: BaseException) -> None:
        """End the session, and a worker's process: neither works without the I/O thread."""
        traceback.print_exception(error)
        if self.role == "worker":
            sys.stderr.flush()
            os._exit(1)
        self._io_thread_failed = True
        self.node_lost(f"zray's own thread has ended in this process ({error!r})")

    def node_lost(self, reason: str) -> None:
        """Wake every waiter so that it sees the failure, and make a worker exit."""
        if self.closed or self.node_died is not None:
            return
        self.node_died = reason + node_directory.crash_traceback(self.directory)
        self.followers.wake_all()
        with self.lock:
            for callbacks in self.session.callbacks.values():
                for callback in callbacks:
                    callback()
            self.session.callbacks.clear()
        handler = self.control_handlers.get(messages.Exit)
        if handler is not None:
            handler(messages.Exit(reason))

    def dismiss_waiters(self) -> None:
        """Wake every waiter after `closed` was set."""
        self.followers.wake_all()
        if self.read_lock.locked():
            self.wake_reader()
        with self.lock:
            callbacks = [waiter for group in self.session.callbacks.values() for waiter in group]
            self.session.callbacks.clear()
            if not self.keeps_results:
                self.session.results.clear()  # The refs of an ended session must not return values.
        for callback in callbacks:
            callback()

    def wake_reader(self) -> None:
        """Wake the thread that is blocked on the transport, with a message to this process."""
        self.transport.connect(self.process, self.transport.endpoint)
        self.transport.send(self.process, encode(messages.Ping()))

    def wake_waiters(self) -> None:
        """Wake all waiting threads, after this process has itself produced an outcome."""
        self.followers.wake_all()
        self.wake_reader()

    def close(self) -> None:
        """Close the sockets."""
        self.control.close()
        self.rpc_stream.close()
        if self.read_lock.acquire(timeout=1.0):
            self.transport.close()
            self.read_lock.release()
        self.wakeup.close()

    def after_fork(self) -> None:
        """Close a forked child's streams, which would hide the parent's death from the node."""
        self.closed = True
        self.control.close()
        self.rpc_stream.close()


def _error_outcome(kind: str, reason: str) -> bytes:
    error_types = {"actor": errors.ActorDiedError, "object": errors.ObjectLostError}
    error_type = error_types.get(kind, errors.WorkerCrashedError)
    return outcome.error(encode_exception(error_type(reason), where="node"))


def _why_disconnected(directory: str, *, may_wait: bool) -> str:
    """Distinguish a node that has exited from one that has only dropped this process."""
    deadline = time.monotonic() + _NODE_EXIT_S
    while pid := node_directory.running_pid(directory):
        if not may_wait:
            return "it has closed the connection"
        if time.monotonic() > deadline:
            return f"it has closed the connection, and its process {pid} lives"
        time.sleep(0.002)
    return "its process ended"
