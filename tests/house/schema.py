"""Describes the messages, GCS commands and stored records, and compares two such schemas.

schemas/N.json is the schema of protocol version N. `python -m tests.house.schema` records that of
the current version, and refuses a change that needs the next one. The file that is named after the
last release is the schema as it was released, and nothing rewrites it.
"""

import enum
import importlib
import inspect
import json
import pickle
import pkgutil
import re
import struct
import sys
import types
import typing
from annotationlib import Format, ForwardRef
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

from msgspec import Meta, Struct, structs

import zray.protocol
from tests.house.sources import python_files
from zray.brokers.gcs.records import Record
from zray.protocol.codec import Message
from zray.protocol.version import own_release

HERE = Path(__file__).parent
_PROTOCOL = [f"protocol.{each.name}" for each in pkgutil.iter_modules(zray.protocol.__path__)]
WITH_RECORDS = (
    *_PROTOCOL,
    *("brokers.gcs.commands", "brokers.gcs.wire", "brokers.gcs.records"),
    *("brokers.gcs.code_index", "brokers.gcs.cluster_version", "brokers.gcs.proxied_clients"),
    "brokers.raft.messages",
    *("brokers.raft.log", "brokers.raft.configuration", "brokers.storage.wal_records"),
    *("brokers.placement_groups.table", "brokers.actor_manager.spec_replication"),
    *("journal.checkpoints", "journal.journal_reader", "journal.journal_files"),
    *("journal.durable_journal", "journal.durable_manifest", "autoscaler.ledger"),
    *("actors.keyed.open_calls", "actors.keyed.subscriptions", "actors.keyed.timers"),
    *("actors.recovery.attempts", "actors.recovery.timer_table", "topics.subscriptions"),
    *("groups.coordinator", "serialization.exception_fields"),
)
"""All Structs, named tuples, enums and binary layouts of these modules are sent or stored."""
WITH_CONSTANTS = (
    *("journal.cells", "journal.journal_reader", "protocol.link_packets", "protocol.outcome"),
    *("protocol.method_names", "protocol.journal_records", "protocol.detached_jobs"),
)
"""So are all constants of these, and the format numbers and magic numbers of any module."""
_FORMAT = re.compile(r"^(_?(?:DURABLE_)?(?:FORMAT|SCHEMA|VERSION|MAGICS?)) = ", re.MULTILINE)
_RESTORER = re.compile(r":(_|restore|named)")
"""Matches the functions of stored_names.txt that pickles call."""
ACTORS = (
    *("jobs.supervisor:JobSupervisor", "groups.coordinator:Coordinator", "util.queue:_Items"),
    *("util.multiprocessing:_PoolWorker", "util.collective.rendezvous:_Rendezvous"),
)
"""zray's own actors run the release of their node, and their callers may have another."""
EXCUSED: dict[str, str] = {
    "protocol.specs.TaskSpec": "`any_attempt` is now `comparison`, and a bool under version 5",
    "actors.recovery.attempts.SentCall": "`puts` is now `marks`, and has no ids under version 5",
    "topics.subscriptions.Row": "`backlog` may be a float, which every release only compares",
    "actors.keyed.subscriptions.SubscriptionRow": "its `backlog` is that of a topic's Row",
    "protocol.method_names.REQUEST_SINCE": "it was a gate on version 7, and was never sent",
    "protocol.messages.HasDurableState": "release 0.5 was the last one to send it",
    "protocol.messages.MayRevive": "release 0.5 was the last one to send it",
}
"""The reason for each entry that differs from the previous version in a harmless way, such as a
renamed field, or a message that only the version before that one has sent."""

COMPATIBLE, NEEDS_VERSION, BREAKS = "compatible", "needs a new version", "breaks the old version"


class Change(NamedTuple):
    entry: str
    what: str
    effect: str


class Describer:
    """Collects entries. A field is "name: type", and ends with "?" if it has a default."""

    def __init__(self):
        self.entries, self._names = {}, {}

    def add_class(self, cls):
        """Add a Struct or a named tuple with the records inside it, and return its entry's name."""
        if cls in self._names:
            return self._names[cls]
        name = self._names[cls] = f"{cls.__module__.removeprefix('zray.')}.{cls.__name__}"
        entry = self.entries[name] = {}
        hints = typing.get_type_hints(cls, include_extras=True, format=Format.FORWARDREF)
        if issubclass(cls, Struct):
            config = cls.__struct_config__
            fields = [(f.encode_name, hints[f.name], f.required) for f in structs.fields(cls)]
            entry["form"] = "array" if config.array_like else "map"
            # Only msgspec's decoder skips unknown fields. Other Structs are packed by hand.
            entry["is_extensible"] = config.array_like and not config.forbid_unknown_fields
            if config.tag is not None:
                entry["kind"] = config.tag
            if issubclass(cls, Message):
                entry["since"] = _gate(cls.since)
            if issubclass(cls, Record):
                self.entries[f"{name}.SCHEMA"] = {"value": repr(cls.SCHEMA)}
        else:
            fields = [(each, hints[each], each not in cls._field_defaults) for each in cls._fields]
        entry["fields"] = [
            f"{field}: {self._type(hint)}{'' if is_required else '?'}"
            for field, hint, is_required in fields
        ]
        return name

    def _type(self, hint):
        if isinstance(hint, ForwardRef):  # Only type checkers import a name in it.
            names = hint.__forward_arg__.split(" | ")
            return " | ".join(sorted("NoneType" if each == "None" else each for each in names))
        origin, arguments = typing.get_origin(hint), typing.get_args(hint)
        if origin is Annotated:
            rules = sorted(
                repr(each)[len("msgspec.Meta") :] for each in arguments if _is_meta(each)
            )
            return self._type(arguments[0]) + "".join(rules)
        if origin is Literal:
            return " | ".join(sorted(map(repr, arguments)))
        if origin in (typing.Union, types.UnionType):
            return " | ".join(sorted(map(self._type, arguments)))
        if origin is not None:
            return f"{origin.__name__}[{', '.join(map(self._type, arguments))}]"
        if _is_record(hint):
            return self.add_class(hint).rpartition(".")[2]
        return getattr(hint, "__name__", "...")

    def add_function(self, name, function):
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        parameters = signature.parameters.values()
        fields = [each.name + "?" * (each.default is not each.empty) for each in parameters]
        self.entries[name] = {"fields": fields}

    def add_module(self, module_name):
        module = importlib.import_module(f"zray.{module_name}")
        for name, value in vars(module).items():
            if isinstance(value, struct.Struct):
                self.entries[f"{module_name}.{name}"] = {"value": value.format}
            elif getattr(value, "__module__", None) != module.__name__:
                continue
            elif _is_record(value) and not _is_base(value):
                self.add_class(value)
            elif isinstance(value, enum.EnumMeta):
                for each in value:
                    self.entries[f"{module_name}.{name}.{each.name}"] = {"value": repr(each.value)}


def _gate(since: int) -> int:
    """Return 0 for a version that every supported peer has, and otherwise the version."""
    return since if since > own_release().oldest else 0


def _is_meta(value):
    return isinstance(value, Meta)


def _is_record(value):
    return isinstance(value, type) and (issubclass(value, Struct) or hasattr(value, "_fields"))


def _is_base(cls):
    return issubclass(cls, Message) and type(cls.__struct_config__.tag) is not int


def current():
    """Return the schema of the source."""
    describer = Describer()
    for module_name in WITH_RECORDS:
        describer.add_module(module_name)
    for source in (each for top in ("zray", "brokers", "actors") for each in python_files(top)):
        module_name = source.module.removeprefix("zray.")
        names = [] if module_name == "protocol.version" else _FORMAT.findall(source.text)
        if module_name in WITH_CONSTANTS:
            assigned = re.findall(r"^([A-Z_][A-Z_, ]*) = (?!knobs)", source.text, re.MULTILINE)
            names += ", ".join(assigned).split(", ")
        for name in names:
            value = getattr(importlib.import_module(f"zray.{module_name}"), name)
            if isinstance(value, int | str | bytes):
                describer.entries[f"{module_name}.{name}"] = {"value": repr(value)}
    for line in filter(_RESTORER.search, (HERE / "stored_names.txt").read_text().split()):
        module, name = line.split(":")
        function = pickle.loads(f"c{module}\n{name}\n.".encode())
        if inspect.isfunction(function) and function.__module__ == module:
            describer.add_function(f"{module.removeprefix('zray.')}.{name}()", function)
    for line in ACTORS:
        module, name = line.split(":")
        for method, function in vars(
            getattr(importlib.import_module(f"zray.{module}"), name)
        ).items():
            if inspect.isfunction(function) and (method == "__init__" or method[0] != "_"):
                describer.add_function(f"{module}.{name}.{method}()", function)
    return dict(sorted(describer.entries.items()))


def changes(old, new):
    """Return the differences between two schemas."""
    found = [Change(name, "is gone", BREAKS) for name in old if name not in new]
    for name, entry in new.items():
        before = old.get(name)
        if before is None:
            # A new record is harmless until a message or another record contains it.
            is_inert = "fields" in entry and "since" not in entry and not name.endswith("()")
            found.append(Change(name, "is new", COMPATIBLE if is_inert else NEEDS_VERSION))
        elif "value" in entry and before != entry:
            is_format = name.endswith(("FORMAT", "SCHEMA", "VERSION", "MAGIC"))
            found.append(Change(name, "has another value", NEEDS_VERSION if is_format else BREAKS))
        elif before != entry:
            found.append(Change(name, *_change_of_fields(before, entry)))
    return [each for each in found if each.entry not in EXCUSED]


def _change_of_fields(before, entry):
    count = len(before["fields"])
    kept, added = entry["fields"][:count], entry["fields"][count:]
    if entry.get("form") == "map":  # Its keys have no order.
        kept = [each for each in before["fields"] if each in entry["fields"]]
        added = [each for each in entry["fields"] if each not in kept]
    if before != entry | {"fields": kept}:
        return "has changed otherwise than by new last fields", BREAKS
    if not all(each.endswith("?") for each in added):
        return "has a new field without a default", BREAKS
    return "has a new field", COMPATIBLE if entry.get("is_extensible") else NEEDS_VERSION


def problems_with_older(old, new, version):
    """Return what keeps the schema of a version from working with an older one."""
    found = [f"{each.entry} {each.what}" for each in changes(old, new) if each.effect == BREAKS]
    return found + [
        f"{name} is new, and lacks `since = {version}`"
        for name, entry in new.items()
        if name not in old and entry.get("since", version) != version
    ]


def path_of(version):
    return HERE / "schemas" / f"{version}.json"


def recorded(version):
    entries = json.loads(path_of(version).read_text())
    for entry in entries.values():
        if "since" in entry:
            entry["since"] = _gate(entry["since"])
    return entries


def main():
    version, schema = own_release().newest, current()
    if path_of(version).exists():
        found = changes(recorded(version), schema)
        if refused := [each for each in found if each.effect != COMPATIBLE]:
            sys.exit(
                "\n".join(f"{each.entry} {each.what}, which {each.effect}" for each in refused)
            )
    rows = (f"{json.dumps(name)}: {json.dumps(entry)}" for name, entry in schema.items())
    path_of(version).write_text("{\n" + ",\n".join(rows) + "\n}\n")


if __name__ == "__main__":
    main()
