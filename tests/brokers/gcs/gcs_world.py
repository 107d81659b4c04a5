"""Simulates a GCS replica and its clients on a network that the test controls."""

from zray.brokers.gcs.leader import Leader
from zray.brokers.gcs_client.session import GcsSession
from zray.brokers.storage.wal_store import open_wal_store
from zray.errors import GcsUnavailableError


class Client:
    """A session with its undelivered frames and its errors."""

    def __init__(self, world, name):
        self.world = world
        self.name = name
        self.sent = []
        self.lost = []
        self.ids = 0
        self.session = GcsSession(
            send=self.send, new_id=self.new_id, now=world.now, on_lost=self.lost.append
        )
        self.is_connected = True

    def new_id(self):
        self.ids += 1
        return self.name.ljust(15, b"_") + bytes([self.ids])

    def send(self, frame):
        self.sent.append(frame)
        return True

    def start(self, command, timeout_s=30.0):
        got = []
        self.session.request(command, lambda *done: got.append(done), timeout_s=timeout_s)
        return got

    def ask(self, command):
        got = self.start(command)
        self.session.flush()
        self.world.settle()
        ((result, error),) = got
        if error is not None:
            raise error
        return result

    def join(self, node):
        got = []
        self.session.join(
            node, lambda *done: got.append(done), addresses={}, resources={}, labels={}
        )
        self.session.flush()
        self.world.settle()
        ((incarnation, error),) = got
        assert error is None, error
        return incarnation


class World:
    """One replica and its clients."""

    def __init__(self, folder, **options):
        self.folder = folder
        self.options = options
        self.now = 100.0
        self.clients = {}
        self.coming = []
        self.takes = lambda peer: True
        self.has_room = lambda peer: True
        self.lives = 0
        self.local_node = b""
        self.store = None
        self.open()

    def open(self):
        if self.store is not None:
            self.store.close(sync=False)
        self.lives += 1
        self.store = open_wal_store(self.folder, **self.options)
        self.replica = Leader(
            self.store, term=b"boot%04d" % self.lives, now=self.now, local_node=self.local_node
        )

    def client(self, name=b"one"):
        self.clients[name] = Client(self, name)
        return self.clients[name]

    def post(self, peer, frame):
        if not self.takes(peer):
            return False
        self.coming.append((peer, frame))
        return True

    def run(self):
        try:
            changes = self.replica.begin(self.now, 1e9 + self.now, self.has_room)
            self.store.commit(changes or ())
        except GcsUnavailableError as error:
            self.replica.fail(error, self.post)
        else:
            if changes is not None:
                self.replica.finish(self.now, self.post)
        self.replica.flush(self.now, self.post)
        self.replica.check()

    def arrive(self, peer, frame):
        self.replica.on_message(peer, frame, self.now)

    def settle(self):
        """Deliver all messages in order until none is in flight."""
        for _ in range(1000):
            for client in self.clients.values():
                if client.is_connected:
                    client.session.flush()
                    sent, client.sent = client.sent, []
                    for frame in sent:
                        self.arrive(client.name, frame)
            self.run()
            coming, self.coming = self.coming, []
            for peer, frame in coming:
                if self.clients[peer].is_connected:
                    self.clients[peer].session.on_frame(frame, self.now)
            if not coming and not any(
                client.sent for client in self.clients.values() if client.is_connected
            ):
                return
        raise AssertionError("the GCS and its clients never become idle")

    def passes(self, seconds, step=0.05):
        """Advance time while the GCS and all clients run."""
        until = self.now + seconds
        while self.now < until:
            self.now += step
            for client in self.clients.values():
                client.session.tick(self.now)
                client.session.check()
            self.settle()

    def close(self):
        self.store.close(sync=False)


class Follower:
    """The state accumulated from a watch's updates."""

    def __init__(self):
        self.state = {}
        self.resets = 0
        self.revisions = []

    def __call__(self, update):
        if update.reset:
            self.state = {}
            self.resets += 1
        else:
            self.revisions += [change.revision for change in update.changes]
        for change in update.changes:
            if change.value is None:
                self.state.pop(change.key, None)
            else:
                self.state[change.key] = change.value
