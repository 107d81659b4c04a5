"""Converts a journal of release 0.2 while its actor resumes. Nothing else reads such a journal.

The Restorer calls each step at its place in the recovery. The checkpoint that ends the resume has
the current format. Only the calls that the old journal has begun keep a trace of it, because they
must repeat their own calls in the old form (zray/compat/legacy_calls.py).
"""

from collections.abc import Generator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING, Any

from zray.compat.legacy_calls import is_old_form, old_form
from zray.journal.checkpoints import Origin
from zray.protocol.method_names import MethodField
from zray.serialization import bindings
from zray.serialization.module_sources import imported
from zray.serialization.snapshots import is_by_reference

from ..keyed.database import slot_of, state_row
from ..keyed.open_calls import write_open
from ..keyed.shard import Shard
from .checksums import ReplayedValues, checksum_of

if TYPE_CHECKING:
    from ..methods.instance import Instance
    from .components import Components
    from .replay.replayer import ErrorFactory


class OldChecksums(ReplayedValues):
    """Also accepts the checksums of release 0.2, which covered only the arrays of an object."""

    _old_digest = 0

    def make_outcome(
        self, value: Any, client: bytes, number: int, method: MethodField = ""
    ) -> bytes:
        self._old_digest = checksum_of(value, self._old_digest, has_objects=False)
        return super().make_outcome(value, client, number, method)

    def take_match(self, digest: int) -> bool:
        old_digest, self._old_digest = self._old_digest, 0
        return super().take_match(digest) or digest == old_digest != 0


class Migrator:
    """The conversion of one journal."""

    checksums = OldChecksums

    def __init__(self, instance: Instance, parts: Components, origin: Origin) -> None:
        self._instance = instance
        self._parts = parts
        self._origin = origin
        self._error: ErrorFactory | None = None

    @contextmanager
    def running(self) -> Generator[None]:
        """Return the context in which the journal's values load and its calls run."""
        for name, class_id in self._origin.main_classes.items():
            bindings.unlabelled_names[class_id] = name
        self._parts.outgoing.call_form = old_form
        yield
        self._parts.outgoing.call_form = None

    def check_code(self, cls: type, error: ErrorFactory) -> None:
        """Refuse to replay calls with the user's modules. The journal has only a script's code.

        It has hashes of the modules' bytecode, which no other version of Python can compare.
        """
        self._error = error
        self.check_modules(*[cls.__module__] * is_by_reference(cls))

    def check_modules(self, *names: str) -> None:
        """Repeat that check after the replay, whose calls may have imported modules."""
        if self._error is not None and (modules := ", ".join(sorted({*names, *imported.known}))):
            reason = f"zray 0.2 has logged calls without the source of {modules}"
            advice = (
                "Nothing is lost. Run the program once with zray 0.6.0 and the Python that has"
                " written the journal, and stop it cleanly"
            )
            raise self._error(f"can't be recovered: {reason}. {advice}", reason)

    def convert_state(self) -> None:
        """Turn the attributes of a shard that has just been unpickled into rows."""
        shard = self._instance.value
        if not isinstance(shard, Shard):
            return
        old = vars(shard).copy()
        vars(shard).clear()
        rows = {
            slot_of(key): each and state_row(key, each) for key, each in old["_changed"].items()
        }
        shard.__setstate__([old["_count"], rows, {}])
        with closing(shard._open_store(must_exist=old["_has_database"])) as store:
            for key, value in old["_resident"].items():
                encoded = store.codec.encode(value)
                store.put(slot_of(key), state_row(key, b"".join(encoded.parts)))
                store.refs.store(slot_of(key), {ref.id: ref for ref in encoded.refs})
            store.anchor.key_count = None  # The next open counts them.

    def convert_interrupted(self) -> None:
        """Turn the unfinished calls to a shard's keys into open calls, which keep their order."""
        shard, interrupted = self._instance.value, self._parts.log.interrupted
        if isinstance(shard, Shard):
            for order, each in enumerate([*interrupted], 1):
                if is_old_form(each.call.target):
                    write_open(shard.store, each.call, b"", order, ())
                    interrupted.remove(each)
