"""The real parts of a client on a connection without sockets, and a base for simpler fakes."""

from types import SimpleNamespace

from zray.client.connection import Connection
from zray.client.hooks import Hooks
from zray.client.io_thread import IoThread
from zray.client.periodic import Periodic
from zray.client.receiver import Receiver
from zray.client.requests import RequestQueue
from zray.client.sender import Sender
from zray.client.timers import Timers
from zray.client.unhandled_errors import UnhandledErrorLog

ME, NODE = b"a-client", b"the-node"


class OfflineConnection(Connection):
    """Tests add what they need to `transport` and `rpc_stream`."""

    def __init__(self):
        super().__init__("", ME, "driver", {})

    def _open(self, _details, _opened):
        self.node, self.welcome = NODE, {"capacity": 1 << 30}
        self.woken = []
        self.wakeup = SimpleNamespace(set=lambda: self.woken.append(None))
        self.transport = SimpleNamespace(
            needs_retry=False,
            is_held=False,
            was_interrupted=False,
            backlogged_channels=0,
            arrived=[],
        )
        self.rpc_stream = SimpleNamespace(unsent=[])


class OfflineClient:
    def __init__(self):
        self.connection = connection = OfflineConnection()
        self.session = connection.session
        self.hooks, self.timers, requests = Hooks(), Timers(connection), RequestQueue()
        parts = connection, self.timers
        self.sender = Sender(*parts, requests, hooks=self.hooks, error_log=UnhandledErrorLog())
        self.receiver = Receiver(*parts, self.sender, requests=requests, hooks=self.hooks)
        self.periodic = Periodic(
            *parts, self.sender, hooks=self.hooks, on_run=bool, send_reports=bool
        )
        self.io_thread = IoThread(*parts, self.receiver, periodic=self.periodic, hooks=self.hooks)


class AllParts:
    """A base for a fake runtime that implements the methods of all its parts in one class."""

    connection = sender = receiver = timers = periodic = property(lambda self: self)
    waiter = getter = rpc = property(lambda self: self)
    hooks = Hooks()
