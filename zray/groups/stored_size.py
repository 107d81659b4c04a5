"""Stores the size of a durable group, and refuses a resume with another size or other arguments.

by(key) depends on the size, so another size would lead keys to members that lack their state. The
record is a file beside the journal of member 0, or a row in the GCS for durable=True. It counts
only while member 0 has a state. A group of release 0.6 has no record, and its members' states give
only an upper bound, because a shrink leaves the states of the removed members.
"""

import itertools
import json
import logging
import os

from zray import errors
from zray.actor import durable, remote_durable, stored_arguments
from zray.client.core_worker import CoreWorker
from zray.client.kv_table import Table
from zray.host.fsync import write_atomically
from zray.journal import constructor_arguments, durable_directory
from zray.options.table import ActorOptions
from zray.protocol import version
from zray.protocol.specs import DurableSpec

_FORMAT = 1
SINCE = 8
"""The cluster version from which every coordinator keeps the record up to date."""
_TABLE = "zray.durable.sizes"


def check_resume(runtime: CoreWorker, options: ActorOptions, size: int, summary: bytes) -> None:
    """Raise OptionError if a group's stored state has another size, or other arguments.

    Args:
        options: the options of the members, with the name and the namespace of the group.
        summary: the summary of the arguments of the members' __init__.
    """
    name, namespace = options.name or "", options.namespace or runtime.job.namespace
    if (first := durable.find_member(runtime, options, namespace, f"{name}/0")) is None:
        return
    with durable.unless_running(options):
        if (stored := _read(runtime, first) or _infer(runtime, name, size, first)) != size:
            raise errors.OptionError(
                f"size={size}: the stored state of group {name!r} has {stored} members, and by(key)"
                f" would lead to others. Pass size={stored}, and then call resize({size})",
                option="size",
            )
        stored_summary = stored_arguments.read(runtime, first)
        constructor_arguments.check(f"group {name!r}", stored_summary, summary)


def _infer(runtime: CoreWorker, name: str, size: int, first: DurableSpec) -> int:
    """Return the size of a group without a record, which is `size` if that is possible."""
    members = (first._replace(name=f"{name}/{index}") for index in range(size + 1))
    count = len([*itertools.takewhile(lambda each: durable.find_state(runtime, each), members)])
    if count > size:
        logging.getLogger("zray").warning(
            "zray: group %r resumes with size=%d, so it does not use the state of '%s/%d'. Unless a"
            " shrink has removed that member, resize() the group to its last size",
            *(name, size, name, size),
        )
    return min(count, size)


def write(runtime: CoreWorker, first: DurableSpec, size: int) -> None:
    """Record the size of the group whose member 0 has the spec `first`.

    Raises:
        DurabilityError: the directory cannot be written.
    """
    if version.in_use() < SINCE:
        return
    record = json.dumps({"format": _FORMAT, "size": size}).encode()
    if not first.directory:
        Table(runtime, _TABLE).put(first.identity, record)
    elif not remote_durable.call_at(first, _write_file, record):
        raise errors.DurabilityError(f"no node can store the group's size in {first.directory}")


def forget(runtime: CoreWorker, first: DurableSpec) -> None:
    """Delete the record of a group whose members' states are deleted."""
    if first.directory:
        remote_durable.call_at(first, _delete_file)
    else:
        Table(runtime, _TABLE).delete(first.identity)


def _read(runtime: CoreWorker, first: DurableSpec) -> int | None:
    if first.directory:
        record = remote_durable.call_at(first, _read_file)
    else:
        record = Table(runtime, _TABLE).get(first.identity)
    if record is None:
        return None
    try:
        fields = dict(json.loads(record))
        if fields["format"] != _FORMAT:
            raise ValueError(f"it has format {fields['format']}, of a later release")
        return int(fields["size"])
    except (ValueError, TypeError, KeyError) as error:
        place = _path_of(first) if first.directory else "the GCS"
        raise errors.DurabilityError(
            f"the size of a group in {place} can't be read ({error!r}): use the release that wrote"
            " it, or restore it from a backup"
        ) from None


def _path_of(first: DurableSpec) -> str:
    return os.path.join(first.directory, f"{durable_directory.stem_of(first)}.size")


def _read_file(first: DurableSpec) -> bytes | None:
    try:
        with open(_path_of(first), "rb") as file:
            return file.read()
    except FileNotFoundError:
        return None


def _write_file(first: DurableSpec, record: bytes) -> bool:
    try:
        if _read_file(first) != record:  # A resume needs no free space.
            write_atomically(_path_of(first), record, sync=True, is_shared=True)
    except OSError as error:
        raise errors.DurabilityError(f"{_path_of(first)} can't be written ({error})") from None
    return True


def _delete_file(first: DurableSpec) -> None:
    if os.path.lexists(path := _path_of(first)):
        os.unlink(path)
