"""A runtime with a real Session whose object store is a bytearray, for tests of the encoders."""

from types import SimpleNamespace
from unittest.mock import Mock

from tests.offline import AllParts
from zray.actors.values import ValueIO
from zray.client.slab import Slab
from zray.interrupts.locks import RepairingLock
from zray.protocol import outcome
from zray.refs import ObjectRef
from zray.serialization import arrays, blob
from zray.session.session import Session

STORE_BYTES = 64 << 20


class MemoryRuntime(AllParts):
    """Encodes arguments as a submitter does, and loads them as a worker does."""

    closed = False

    def __init__(self):
        arrays.install_reducers()
        self.session = Session(b"a-client", b"the-node", Mock())
        self.results, self.lock = self.session.results, RepairingLock()
        self.garbage = self.session.references.garbage
        self.session.references.register_private = lambda _number, _held: None
        self.memory = {}
        """The extents by their offsets."""
        self.objects = SimpleNamespace(
            capacity_bytes=STORE_BYTES,
            reserve=self._reserve,
            write=self._write,
            put=self._put,
            adopt=self._adopt,
            extents=Mock(),
            segment=SimpleNamespace(writable=lambda offset, _nbytes: self.memory[offset]),
        )
        self.slab = Slab(self)
        self.values = ValueIO(self)
        self.values.fetch = self.fetch
        self.values.acquire = lambda _object_ids: {}

    def ref(self):
        return ObjectRef(self, self.session.tasks.take_numbers())

    def fetch(self, _object_id, location, writable=False, part=None):
        view = self.memory[outcome.stored_location(location)[0]]
        if part is not None and part.nbytes:
            view = view[part.start : part.start + part.nbytes]
        return blob.decode(bytes(view), writable=writable)

    def get_one(self, ref, _timeout_s):
        return self.fetch(ref.id, self.results[ref.key])

    def _put(self, value, refer):
        encoded, number = blob.encode(value), self.session.tasks.take_numbers()
        self._adopt(number, *self._write(encoded), encoded.nbytes)
        return refer(number)

    def _reserve(self, nbytes):
        offset = len(self.memory) * STORE_BYTES
        self.memory[offset] = memoryview(bytearray(nbytes))
        return offset, nbytes

    def _write(self, encoded):
        offset, nbytes = self._reserve(encoded.nbytes)
        blob.write_into(encoded, self.memory[offset])
        return offset, nbytes

    def _adopt(self, number, offset, _extent_bytes, nbytes):
        self.results[number] = outcome.stored(offset, nbytes)
