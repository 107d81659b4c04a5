"""`zray-node replay`, which replays an actor's journal in this process and prints each call.

It can also export the journal for another machine, or compare the results with those of changed
code. The live actor is not affected, and the replayed calls submit no work.
"""

import contextlib
import importlib
import os
import pdb
import reprlib
import runpy
import sys
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from msgspec import Struct

from zray import errors
from zray.cli import nodes
from zray.protocol.packing import packb, unpackb

if TYPE_CHECKING:
    from zray.journal.journal import Record

_FORMAT = 2
"""Format 1 has one class as `code`. Format 2 has all classes there, by their ids."""
_KEY = "zray journal"
_short_repr = reprlib.Repr()
_short_repr.maxstring = _short_repr.maxother = 60


class ReplayRequest(Struct):
    """The options of the command."""

    to: int | None = None
    debug: bool = False
    export: str | None = None
    diff: str | None = None


def replay(actor: str, directory: str | None, request: ReplayRequest) -> int:
    """Replay an actor's calls. Return 1 if a result differs from the recorded one, else 0."""
    sys.path.append(os.getcwd())  # The actor's class may come from a module of its program.
    if os.path.isfile(actor):
        from zray.journal.journal_files import is_durable

        return (_replay_durable if is_durable(actor) else _replay_file)(actor, request)
    import zray
    from zray.client import global_state
    from zray.journal.journal import read_journal
    from zray.serialization import functions

    running = nodes.running_directory(directory)
    path, actor_id = _journal_of(actor, running)
    records = list(read_journal(path, whole=True))
    with zray.init(running, log_to_driver=False):
        runtime = global_state.runtime()
        if request.export is not None:
            return _export(actor_id, records, runtime.functions.fetch, request.export)
        from zray.actors.values import ValueIO

        load = partial(
            _load, request.diff, lambda code: functions.load(runtime.functions.fetch(code))
        )
        return _step(records, ValueIO(runtime), load, request)


def _journal_of(actor: str, directory: str) -> tuple[str, str]:
    """Return the path of an actor's journal, and the actor's id."""
    from zray.host.paths import journal_directory
    from zray.launch.admin_client import AdminClient

    with AdminClient(directory) as client:
        rows = client.query("actors")
    named = [row["actor_id"] for row in rows if row.get("name") == actor]
    journals = {
        entry.name.split(".")[0]: entry.path
        for entry in os.scandir(journal_directory(directory))
        if entry.name.endswith((".journal", ".journal.failed"))
        and entry.name.startswith(tuple(named or [actor]))
    }
    if len(journals) != 1:
        problem = (
            "several actors on this node match"
            if journals
            else "no actor with a journal on this node matches"
        )
        raise errors.OptionError(
            f'{actor}: {problem}. An actor with recovery="replay" has a journal on the node'
            " where it runs: select that node with --dir",
            option="actor",
        )
    ((actor_id, path),) = journals.items()
    return path, actor_id


def _load(changed: str | None, load: Callable[[bytes], Any], code: bytes) -> type:
    if changed is None:
        return cast("type", load(code))
    source, _colon, name = changed.rpartition(":")
    if not source:
        raise errors.OptionError("--diff takes FILE.py:CLASS or MODULE:CLASS", option="diff")
    if source.endswith(".py"):
        members = runpy.run_path(source, run_name="replayed")
    else:
        sys.path.insert(0, os.getcwd())
        members = vars(importlib.import_module(source))
    if name not in members:
        raise errors.OptionError(f"{source} has no class {name}", option="diff")
    return cast("type", getattr(members[name], "__wrapped__", members[name]))


# -- files -----------------------------------------------------------------------------------------


def _export(
    actor_id: str,
    records: list[Record],
    fetch: Callable[[bytes], bytes],
    path: str,
) -> int:
    from zray.journal.journal_reader import JournalContents

    code: dict[bytes, bytes] = {}
    for segment in JournalContents.split_at_checkpoints(records):
        if segment.origin is not None and (class_id := segment.origin.class_id) not in code:
            code[class_id] = segment.code.get(class_id) or fetch(class_id)
    with open(path, "wb") as file:
        file.write(packb({_KEY: _FORMAT, "actor": actor_id, "code": code, "records": records}))
    print(f"{path} has {len(records)} records and their classes: zray-node replay {path}")
    return 0


def _replay_durable(path: str, request: ReplayRequest) -> int:
    """Replay the journal of a durable actor, which contains its classes."""
    from zray.actors.values import ValueIO
    from zray.journal.journal import DamagedJournalError, read_journal
    from zray.journal.journal_reader import JournalContents
    from zray.serialization import functions

    try:
        records = list(read_journal(path))
    except DamagedJournalError as error:
        raise errors.DurabilityError(f"{error}; resuming the actor cuts off a torn tail") from None
    code = JournalContents(records).code
    if request.export is not None:
        return _export("", records, code.__getitem__, request.export)
    load = partial(_load, request.diff, lambda each: functions.load(code[each]))
    return _step(records, ValueIO(cast("Any", None)), load, request)


def _replay_file(path: str, request: ReplayRequest) -> int:
    from zray.actors.values import ValueIO
    from zray.serialization import functions

    contents: Any = None
    with contextlib.suppress(ValueError), open(path, "rb") as file:
        contents = unpackb(file.read(), strict_map_key=False)
    if type(contents) is not dict or contents.get(_KEY) not in (1, _FORMAT):
        raise errors.OptionError(
            f"{path} was not written by `zray-node replay --export` of this release", option="actor"
        )
    code = contents["code"]
    load = partial(
        _load,
        request.diff,
        lambda each: functions.load(code if contents[_KEY] == 1 else code[each]),
    )
    return _step(contents["records"], ValueIO(cast("Any", None)), load, request)


# -- steps -----------------------------------------------------------------------------------------


def _step(
    records: Iterable[Any], values: Any, load: Callable[[bytes], type], request: ReplayRequest
) -> int:
    from zray.actors.recovery.replay.stepper import Stepper

    def run(
        number: int, method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        if request.debug and number == (request.to or 0):
            return pdb.Pdb().runcall(method, *args, **kwargs)
        return method(*args, **kwargs)

    steps, differs = Stepper(map(tuple, records), values, load, run), False
    for step in steps:
        arguments = [*map(_short_repr.repr, step.args)]
        arguments += [
            f"{name}={_short_repr.repr(each)}" for name, each in (step.kwargs or {}).items()
        ]
        result = step.skipped or (
            _short_repr.repr(step.value) if step.error is None else f"raised {step.error!r}"
        )
        note = "  <- the recorded result differs" if step.differs else ""
        print(f"{step.number:6} {step.method}({', '.join(arguments)}) -> {result}{note}")
        differs = differs or step.differs
        if step.number == request.to or (differs and request.diff is not None):
            break
    print(f"the state after that: {_state(steps.value)}")
    return int(differs)


def _state(value: Any) -> str:
    attributes = getattr(value, "__dict__", None)
    if attributes is None:
        return _short_repr.repr(value)
    return (
        ", ".join(f"{name}={_short_repr.repr(each)}" for name, each in attributes.items())
        or "empty"
    )
