"""A client's task submitter without sockets, for tests that feed it events."""

from typing import Any

from tests.outbox import sent
from zray.protocol.specs import TaskSpec
from zray.session.batches import MODE_MAP, TaskBatch, TaskClass
from zray.session.outbox import Outbox
from zray.session.reference_counter import ReferenceCounter, RefKey
from zray.session.task_submitter import TaskSubmitter

ME, NODE, WORKER = b"a-client", b"the-node", b"worker-1"
ONE, TWO, ERROR = b"\x80one", b"\x80two", b"\x02boom"


class Client:
    """A task submitter with its outbox and two task classes."""

    def __init__(self) -> None:
        self.outbox = Outbox()
        self.results: dict[RefKey, bytes] = {}
        self.references = ReferenceCounter(ME, NODE, self.results, self.outbox)
        self.tasks = TaskSubmitter(NODE, self.results, self.references, self.outbox)
        self.tasks.split_values = lambda values, item: values[item : item + 1]
        self.plain = self.declare(retries=1)
        self.double = self.declare(retries=0, returns=2)

    def declare(self, *, retries: int, returns: int = 1) -> TaskClass:
        spec = [b"f", "f", {}, returns, retries, None, 0, {}, 0]
        return self.tasks.register_class(TaskSpec(*spec))

    def submit(self, count: int = 1, task_class: TaskClass | None = None) -> TaskBatch:
        """Submit tasks in one batch."""
        numbers = [
            self.tasks.submit(task_class or self.plain, b"arguments", None) for _ in range(count)
        ]
        self.tasks.close_open()
        return self.tasks.batches[numbers[0]]

    def submit_map(self, count: int) -> TaskBatch:
        batch = self.tasks.map_batch(self.plain, MODE_MAP, count, [])
        batch.payload = b"items"
        self.tasks.submit_batch(batch)
        return batch

    def arrive(self, batch: TaskBatch, low: int, *outcomes: bytes, special: bool = False) -> None:
        count = len(outcomes) // max(1, batch.task_class.returns)
        self.tasks.results_arrived(batch.first, low, count, list(outcomes), special)

    def sent(self, kind: int) -> list[list[Any]]:
        """Empty the outbox, and return the fields of its RPCs and messages of one kind."""
        return sent(self.outbox, kind)
