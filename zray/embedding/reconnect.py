"""Opens a new session after the node was lost, with exponential backoff.

Connecting and registering names wait for the node, so they run in a thread that exists only until
they have succeeded. The program's loop then takes the finished session over.
"""

import contextlib
import logging
import os
import random
import socket
import threading
from collections.abc import Callable, Iterator

from zray import errors
from zray.client import global_state
from zray.client.core_worker import CoreWorker
from zray.client.runtime_env import set_job_env
from zray.host import node_directory
from zray.launch import discovery, node_address
from zray.launch.nodes import OwnNode
from zray.protocol import knobs

from .serving import ServedObjects

_log = logging.getLogger("zray")
_DELAY_MIN_S = 0.05
_DELAY_MAX_S = knobs.tunes(1.0)
"""The cap of the exponential backoff between two attempts."""


class NewSession:
    """A session that is ready for the program's loop. `node` is that of a remote driver."""

    def __init__(self, runtime: CoreWorker, node: OwnNode | None, served: ServedObjects) -> None:
        self.runtime, self.node, self.served = runtime, node, served


class Reconnector:
    """Replaces the lost sessions of one Embedded.

    Args:
        runtime: the first session, which zray.init() has just opened.
        wake: called from the thread when take() has a session.
    """

    def __init__(self, runtime: CoreWorker, wake: Callable[[], None]) -> None:
        assert global_state.session_options is not None
        self._options = global_state.session_options
        self._address: str = self._options.settings.values["address"]
        self._wake = wake
        self._directory = runtime.connection.directory
        self._namespace = runtime.job.namespace
        self._other_nodes = set(node_address.running_nodes()) - {self._directory}
        """The nodes that "auto" has passed over. They may belong to other clusters."""
        self._lock = threading.Lock()
        self._ready: NewSession | None = None
        self._stopped = threading.Event()
        self._random = random.Random()  # The program may rely on the state of the global one.

    def start(self, served: ServedObjects) -> None:
        """Start reconnecting. `served` belongs to the lost session."""
        arguments = served, global_state.release_own_node()
        threading.Thread(
            target=self._run, args=arguments, name="zray-reconnect", daemon=True
        ).start()

    def take(self) -> NewSession | None:
        """Return the new session, once."""
        with self._lock:
            session, self._ready = self._ready, None
        return session

    def stop(self) -> None:
        """Give up without waiting. The thread closes a session that it opens from now on."""
        self._stopped.set()
        if (session := self.take()) is not None:
            _discard(session.runtime, session.node)

    # -- the thread ------------------------------------------------------------------------------

    def _run(self, lost: ServedObjects, lost_node: OwnNode | None) -> None:
        if lost_node is not None:
            lost_node.stop()
        reported = ""
        for _ in self._attempts():
            try:
                session = self._open(lost)
            except Exception as error:  # If this thread ended, the service would never recover.
                if str(error) != reported:
                    reported = str(error)
                    _log.warning("zray: cannot reconnect yet, will retry: %s", error)
                continue
            with self._lock:
                is_wanted = not self._stopped.is_set()
                self._ready = session if is_wanted else None
            if is_wanted:
                self._wake()
                self._serve_remaining(session.served)
            else:
                _discard(session.runtime, session.node)
            return

    def _attempts(self) -> Iterator[None]:
        """Yield before each attempt, with jittered pauses, until stop()."""
        delay_s = _DELAY_MIN_S
        while not self._stopped.wait(delay_s * self._random.uniform(0.5, 1.0)):
            yield
            delay_s = min(2 * delay_s, _DELAY_MAX_S)

    def _open(self, lost: ServedObjects) -> NewSession:
        options = self._options
        with contextlib.ExitStack() as opened:
            directory, node = self._find_node()
            if node is not None:
                opened.callback(node.stop, terminate=True)
            runtime = options.connect(directory, self._namespace)
            opened.callback(runtime.close)
            if options.job_env.keys() - {"env_vars"}:
                set_job_env(runtime, options.job_env)
            served = lost.successor(runtime)
            served.serve_missing()
            opened.pop_all()
        self._directory = directory
        return NewSession(runtime, node, served)

    def _find_node(self) -> tuple[str, OwnNode | None]:
        if self._address != "auto" and node_address.cluster_endpoints(self._address) is not None:
            choice = discovery.choose_node(self._options.settings, self._options.explicit)
            if choice.directory is not None:
                return choice.directory, None
            # This node has no resources and joins the cluster, as for any remote driver.
            node = OwnNode(choice.settings, self._options.explicit["_temp_dir"])
            return node.directory, node
        candidates = [self._directory]
        if self._address == "auto":
            started = (*node_address.process_local_nodes, *node_address.registered())
            candidates += [each for each in started if each not in self._other_nodes]
        for directory in candidates:
            if _is_listening(directory):
                node_directory.check_private(directory)
                return directory, None
        raise errors.NodeStartError(f"no node runs at {self._directory}")

    def _serve_remaining(self, served: ServedObjects) -> None:
        """Retry the names that are taken, as they are until the lost node's lease expires."""
        attempts = self._attempts()
        with contextlib.suppress(errors.NodeDiedError, errors.NotInitializedError, StopIteration):
            while served.has_missing:
                next(attempts)
                served.serve_missing()


def _is_listening(directory: str) -> bool:
    # Testing the node's lock file could make a node that is starting find it locked.
    with socket.socket(socket.AF_UNIX) as probe:
        return probe.connect_ex(os.path.join(directory, "node.sock")) == 0


def _discard(runtime: CoreWorker, node: OwnNode | None) -> None:
    runtime.close(node_ends=node is not None)
    if node is not None:
        node.stop()
