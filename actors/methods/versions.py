"""The class that a journaled actor runs, and the sources that tie its calls to that code."""

from functools import cache
from typing import Any

from zray.journal.checkpoints import Origin
from zray.serialization import foreign_code, stored_code
from zray.serialization.bindings import Bindings
from zray.serialization.instance_state import StateCodec
from zray.serialization.module_sources import SCRIPT, imported
from zray.serialization.source_records import Source


class ClassVersion:
    """One version of an actor's class. Create it before any method can change a global."""

    def __init__(self, cls: type, class_id: bytes) -> None:
        self.cls, self.class_id = foreign_code.checked(cls), class_id
        self.codec = StateCodec(cls, _bindings_of(cls, class_id))
        self.script: Source | None = None
        self.revision, self.is_interim, self.captured = 0, False, 0
        """See Origin."""

    def decode(self, state: bytes | memoryview) -> Any:
        """Return an instance of this class with a state that any version has saved."""
        return self.codec.decode(state)

    def origin(self, identity: bytes, actor: bytes) -> Origin:
        """Return the Origin of the latest state that the codec has encoded."""
        sources = imported.store()
        if self.script is not None:
            sources[SCRIPT] = stored_code.add_source(self.script)
        return Origin(
            identity,
            actor,
            self.class_id,
            {},
            {},
            sources,
            self.revision,
            self.is_interim,
            self.captured,
        )


@cache
def _bindings_of(cls: type, _class_id: bytes) -> Bindings:
    """Return the symbol table that the actors of one version share in this worker."""
    return Bindings(cls)
