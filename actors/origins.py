"""The provenance of the references that one task or call has created.

Such a reference has another id in each attempt, and its value may not exist yet. It is therefore
known by its *origin*: the function and the arguments that compute it, or the value of a put().
"""

from collections.abc import Callable, Container, Iterable, Sequence

from msgspec import Struct

from zray.protocol import knobs
from zray.protocol.ids import task_number_of
from zray.session.reference_counter import RefKey

from . import current_task

_REFS_MAX = knobs.rebuilds(100_000)
"""The references of one task or call whose origins are kept. An older one counts by its value, or
by its id while it is pending."""


class Origin(Struct, gc=False):
    """The task, actor call or put() that has created a reference."""

    checksum: int | None
    """That of a put() is None until it is needed, because most never are."""
    inputs: Sequence[RefKey] = ()
    may_differ: bool = False
    """Whether each attempt computes the value again."""
    is_put: bool = False


class Origins:
    """The origins of one task or call, and the references on whose values it depends."""

    def __init__(self, task_id: bytes) -> None:
        self.task_id = task_id
        self.is_compared = False
        """Whether its results are compared, so that it needs origins even without a journal."""
        self.is_followed = False
        """Whether it needs them, because it may pass references to a journaled actor."""
        self.kind: int | None = None
        """The kind of its fingerprints. It is None until the first one needs it."""
        self._by_task: dict[int, Origin] = {}
        self.observed: dict[RefKey, bool] = {}
        """True for a reference that it has read, and False for an input of such a reference."""
        self.inputs: dict[RefKey, int | None] = {}
        """The inputs of its tasks. One that it has read has the checksum of its value."""
        self.journaled_calls: dict[int, int] = {}
        """By thread, the checksum of the call to a journaled actor that is being submitted."""
        self.passed: Container[RefKey] = ()
        self.after_read: Callable[[list[RefKey]], None] | None = None
        """Takes the references that a read has observed. Their walk ends at those in `passed`."""

    def add(self, number: int, origin: Origin) -> None:
        self._by_task[number] = origin
        if len(self._by_task) > _REFS_MAX:
            knobs.reached("_REFS_MAX")
            self._by_task = dict([*self._by_task.items()][len(self._by_task) // 2 :])
            self.inputs = {key: x for key, x in [*self.inputs.items()] if self.of(key)}
            self.observed = {key: x for key, x in [*self.observed.items()] if self.of(key)}

    def of(self, key: RefKey) -> Origin | None:
        return self._by_task.get(task_number_of(key)) if type(key) is int else None

    def ancestors(
        self, keys: Iterable[RefKey], *, skipped: Container[RefKey], last: Container[RefKey]
    ) -> list[RefKey]:
        """Return these references and their inputs at any depth, but no inputs of `last`."""
        found, pending = dict[RefKey, None](), [*keys]
        while pending:
            if (key := pending.pop()) not in found and key not in skipped:
                found[key] = None
                if key not in last and (origin := self.of(key)) is not None:
                    pending += origin.inputs
        return [*found]


def running_origins() -> Origins:
    """Return the origins of the calling task or call. Other code gets an empty table."""
    if (execution := current_task.current()) is None:
        return Origins(b"")
    task_id = execution.task_id
    origins: Origins | None = execution.origins
    if origins is None or origins.task_id != task_id:
        origins = execution.origins = Origins(task_id)
    return origins
