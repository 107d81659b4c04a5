"""What `zray-node replay` does.

What    Steps through the calls of an actor that has a journal, in this process, and prints each;
        writes them into a file for another machine; holds them against changed code.
Never   changes the actor, or begins anything elsewhere.
"""

from __future__ import annotations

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

from zray import errors
from zray._records import define
from zray.cli import nodes
from zray.protocol.packing import packb, unpackb

if TYPE_CHECKING:
    from zray.store.journal import Record

_FORMAT = 1
_KEY = "zray journal"
_shown = reprlib.Repr()
_shown.maxstring = _shown.maxother = 60


@define
class Asked:
    """The options of the command."""

    to: int | None = None
    debug: bool = False
    export: str | None = None
    diff: str | None = None


def replay(actor: str, directory: str | None, asked: Asked) -> int:
    """Print the calls of an actor; returns the exit code: 1 where an outcome differs."""
    if os.path.isfile(actor):
        return _replay_file(actor, asked)
    import zray
    from zray import _global_state
    from zray.serialization import functions
    from zray.store.journal import read_journal

    running = nodes.running(directory)
    path, identity = _journal_of(actor, running)
    records = list(read_journal(path, whole=True))
    with zray.init(running, log_to_driver=False):
        runtime = _global_state.runtime()
        if asked.export is not None:
            return _export(identity, records, runtime.functions.fetch, asked.export)
        from zray.actors.values import Values

        load = partial(
            _load, asked.diff, lambda code: functions.load(runtime.functions.fetch(code))
        )
        return _step(records, Values(runtime), load, asked)


def _journal_of(actor: str, directory: str) -> tuple[str, str]:
    """Return the path of an actor's journal, and its id."""
    from zray.launch.admin_client import Observer

    with Observer(directory) as observer:
        rows = observer.ask("actors")
    named = [row["actor_id"] for row in rows if row.get("name") == actor]
    found = {
        entry.name.split(".")[0]: entry.path
        for entry in os.scandir(directory)
        if entry.name.endswith((".journal", ".journal.failed"))
        and entry.name.startswith(tuple(named or [actor]))
    }
    if len(found) != 1:
        what = (
            "several actors are named so here"
            if found
            else "no actor with a journal is named so here"
        )
        raise errors.OptionError(
            f'{actor}: {what}. Actors have one with recovery="replay", on the node'
            " that they live on: choose it with --dir",
            option="actor",
        )
    ((identity, path),) = found.items()
    return path, identity


def _load(changed: str | None, load: Callable[[bytes], Any], code: bytes) -> type:
    if changed is None:
        return cast("type", load(code))
    where, _colon, name = changed.rpartition(":")
    if not where:
        raise errors.OptionError("--diff takes FILE.py:CLASS or MODULE:CLASS", option="diff")
    if where.endswith(".py"):
        members = runpy.run_path(where, run_name="replayed")
    else:
        sys.path.insert(0, os.getcwd())
        members = vars(importlib.import_module(where))
    if name not in members:
        raise errors.OptionError(f"{where} has no class {name}", option="diff")
    return cast("type", getattr(members[name], "__wrapped__", members[name]))


# -- files -----------------------------------------------------------------------------------------


def _export(
    identity: str,
    records: list[Record],
    fetch: Callable[[bytes], bytes],
    path: str,
) -> int:
    from zray.store.journal_reader import Past

    code = fetch(Past(records[:1]).class_id)
    with open(path, "wb") as file:
        file.write(packb({_KEY: _FORMAT, "actor": identity, "code": code, "records": records}))
    print(f"{path} has {len(records)} records and the class: zray-node replay {path}")
    return 0


def _replay_file(path: str, asked: Asked) -> int:
    from zray.actors.values import Values
    from zray.serialization import functions

    found: Any = None
    with contextlib.suppress(ValueError), open(path, "rb") as file:
        found = unpackb(file.read(), strict_map_key=False)
    if type(found) is not dict or found.get(_KEY) != _FORMAT:
        raise errors.OptionError(
            f"{path} was not written by `zray-node replay --export` of this release", option="actor"
        )
    load = partial(_load, asked.diff, lambda _code: functions.load(found["code"]))
    return _step(found["records"], Values(cast("Any", None)), load, asked)


# -- steps -----------------------------------------------------------------------------------------


def _step(records: Iterable[Any], values: Any, load: Callable[[bytes], type], asked: Asked) -> int:
    from zray.actors.replay.stepper import Steps

    def run(
        number: int, method: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        if asked.debug and number == (asked.to or 0):
            return pdb.Pdb().runcall(method, *args, **kwargs)
        return method(*args, **kwargs)

    steps, differs = Steps(map(tuple, records), values, load, run), False
    for step in steps:
        given = [*map(_shown.repr, step.args)]
        given += [f"{name}={_shown.repr(each)}" for name, each in (step.kwargs or {}).items()]
        came = step.skipped or (
            _shown.repr(step.value) if step.error is None else f"raised {step.error!r}"
        )
        note = "  <- it had another outcome" if step.differs else ""
        print(f"{step.number:6} {step.method}({', '.join(given)}) -> {came}{note}")
        differs = differs or step.differs
        if step.number == asked.to or (differs and asked.diff is not None):
            break
    print(f"the state behind that: {_state(steps.value)}")
    return int(differs)


def _state(value: Any) -> str:
    attributes = getattr(value, "__dict__", None)
    if attributes is None:
        return _shown.repr(value)
    return ", ".join(f"{name}={_shown.repr(each)}" for name, each in attributes.items()) or "empty"
