"""Copies into a journal what would otherwise end with the cluster: code, and the values of objects.

Every journal has the by-value classes that its pickles name, so that it can be exported. A durable
journal also has the objects that its state and its calls refer to. An actor that resumes stores
them again, under new ids.

An object that has no value yet is left out. After a resume, its reference raises a typed error.
"""

import contextlib
from collections.abc import Iterable, Iterator, Mapping
from threading import get_ident
from typing import Any

from zray import errors
from zray.client.code_holders import named_by_process
from zray.client.core_worker import CoreWorker
from zray.client.wait import split
from zray.journal import journal_reader
from zray.journal.journal import Journal
from zray.protocol import outcome
from zray.protocol.ids import ObjectId
from zray.protocol.packing import packb
from zray.refs import ObjectRef
from zray.serialization import bindings, blob, foreign_code, stored_code
from zray.serialization.exceptions import encode_exception

_LOCATE_S = 1.0
"""The wait, once, for an object of another process. It may not have been produced yet."""
Ref = ObjectRef[Any]


class ObjectArchive:
    """The code and the objects in the live part of one journal."""

    def __init__(self, runtime: CoreWorker, journal: Journal, *, is_durable: bool) -> None:
        self._runtime, self._journal, self._is_durable = runtime, journal, is_durable
        self.code = stored_code.Copy()
        self.written: set[ObjectId] = set()
        self.nested: dict[int, list[Ref]] = {}
        """The references inside the object that is being inspected, by the inspecting thread."""
        self._awaited: set[ObjectId] = set()

    def forget(self) -> None:
        """Start over, because the journal is about to drop its earlier records."""
        self.code.reset()
        self.written = set()

    def write_code(self) -> None:
        """Write the code that this process has used since the last call."""
        for entry in self.code.take_new():
            self._journal.append(journal_reader.CODE, packb(entry))
        if stored_code.has_many_orphans():
            stored_code.forget(set(), named_by_process(self._runtime))

    def collect(self, refs: Iterable[Ref], skipped: set[ObjectId]) -> list[Ref]:
        """Fetch these objects and those inside them, and return them, innermost first."""
        if not self._is_durable:
            return []
        collected: list[Ref] = []
        seen: set[ObjectId] = set()
        stack: list[tuple[Ref | None, Iterator[Ref]]] = [(None, iter(self._fetch(refs, skipped)))]
        while stack:
            ref = next(stack[-1][1], None)
            if ref is None:
                finished, _rest = stack.pop()
                collected += () if finished is None else (finished,)
            elif ref.id not in seen:
                seen.add(ref.id)
                stack.append((ref, iter(self._fetch(self._nested_in(ref), skipped))))
        return collected

    def _fetch(self, refs: Iterable[Ref], skipped: set[ObjectId]) -> list[Ref]:
        """Return those of the objects that exist, after they have arrived on this node."""
        runtime = self._runtime
        results, references = runtime.results, runtime.session.references
        actors = runtime.session.actors.routes
        wanted = {
            ref.key: ref
            for ref in refs
            if not (ref.id in skipped or ref.id in actors or runtime.actors.has_address(ref))
        }
        unknown = {
            ref_key: ref
            for ref_key, ref in wanted.items()
            if ref_key not in results
            and (type(ref_key) is not int or ref_key in references.adopted)
            and ref.id not in self._awaited
        }
        if unknown:
            waited = [*unknown.values()]
            _ready, late = split(
                runtime, waited, [*unknown], [], len(waited), _LOCATE_S, fetch=False
            )
            self._awaited.update(ref.id for ref in late)
        existing = [ref_key for ref_key in wanted if ref_key in results]
        if not all(map(runtime.waiter.is_ready, existing)):
            runtime.waiter.await_keys(existing, None)
        return [wanted[ref_key] for ref_key in existing]

    def _nested_in(self, ref: Ref) -> list[Ref]:
        self.nested[get_ident()] = nested = list[Ref]()
        try:
            data = self._runtime.objects.read_encoded(ref.key)
            if data[0] != outcome.ERROR:
                # The actor may only pass on an object that it could not unpickle.
                with contextlib.suppress(errors.SerializationError):
                    blob.decode(data)
        finally:
            del self.nested[get_ident()]
        return nested

    def write(self, refs: Iterable[Ref]) -> None:
        """Write objects that collect() has returned."""
        for ref in refs:
            if ref.id not in self.written:
                data = self._runtime.objects.read_encoded(ref.key)
                if type(data) is bytes:
                    self._journal.append(journal_reader.OBJECT, ref.id + data)
                else:
                    self._journal.append_parts(journal_reader.OBJECT, [ref.id, data])
                self.written.add(ref.id)

    def recreate(
        self, objects: Mapping[ObjectId, bytes | memoryview], *, is_resumed: bool
    ) -> list[Ref]:
        """Store the objects of an earlier run again, and map their ids to the new objects."""
        runtime, refs = self._runtime, list[Ref]()
        references = runtime.session.references
        for old_id, data in objects.items():
            refs.append(ref := self._put(data, bindings.STORED if is_resumed else bindings.LIVE))
            assert type(ref.key) is int
            with runtime.lock:
                references.share(ref.key)
                references.recreated[old_id] = ref.key
        return refs

    def _put(self, data: bytes | memoryview, kind: bytes) -> Ref:
        runtime = self._runtime
        if data[0] != outcome.ERROR:
            try:
                with bindings.using(bindings.active, kind):
                    value = foreign_code.checked(blob.decode(data))
                # Pickling the value again gives its references their new ids.
                return runtime.objects.put(value, lambda ref_key: ObjectRef(runtime, ref_key))
            except foreign_code.ForeignCodeError:
                raise  # The next checkpoint would replace the value with the error.
            except errors.SerializationError as error:
                data = outcome.error(encode_exception(error, where="a durable actor's journal"))
        with runtime.lock:
            number = runtime.session.tasks.take_numbers()
            runtime.results[number] = bytes(data)
        return ObjectRef(runtime, number)
