"""Uploads the directories, modules and requirements of a runtime_env.

upload() archives each path once and replaces it with a content-addressed name, from which read()
fetches the archive in any process of the job. An archive is stored as objects of the uploading
process, and an entry of the function table lists them. They are freed when that process exits, or
when the entry is collected. A detached actor outlives its driver, and so may exported code that
captures a remote function. persist() copies their archives to the function table. Ignored files are
never uploaded.
"""

import mmap
import os
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import IO, Any

from zray.client.core_worker import CoreWorker
from zray.errors import RuntimeEnvSetupError, SerializationError
from zray.host import archives
from zray.host.requirements import LocalPath, Requirements
from zray.protocol import knobs
from zray.protocol.code_ids import code_hash, ids_in_list, ids_in_text
from zray.protocol.runtime_env import (
    FILES,
    HOOK,
    INSTALLERS,
    LocalFiles,
    files_name,
    parse_files_name,
)
from zray.refs import ObjectRef, restore
from zray.serialization import closure_tasks, functions

_OBJECT_BYTES = knobs.tunes(16 << 20)
"""The size of an archive's parts in the object store."""
_PART_BYTES = knobs.tunes(4 << 20, tiny=64 << 10)
"""The size of an archive's parts in the GCS. The node does other work between two parts."""
_GCS_PREFIX, _OBJECTS_PREFIX = "gcs-", "objects-"


class CarriedArchive(str):
    """The name of an archive in a value. Its parts are references of that value, and so they last
    as long as it does: after a drain, and in the journal of a durable actor.
    """

    refs: Sequence[ObjectRef[Any]]

    def __reduce__(self) -> tuple[Any, ...]:
        return carried_archive, (parse_files_name(self)[0], self.refs)


def carried_archive(digest: str, refs: Sequence[ObjectRef[Any]]) -> CarriedArchive:
    """Name an archive by its parts, which a resume gives new ids. Stored pickles name this."""
    list_id = code_hash(b"".join(ref.id for ref in refs))
    name = CarriedArchive(files_name(digest, _OBJECTS_PREFIX + list_id.hex()))
    name.refs = refs
    return name


def _map_archives(parts: Mapping[str, Any], change: Callable[[str], str]) -> dict[str, Any]:
    """Return an uploaded runtime_env with another name for each of its archives."""
    result = dict(parts)
    if "working_dir" in result:
        result["working_dir"] = change(result["working_dir"])
    if "py_modules" in result:
        result["py_modules"] = [*map(change, result["py_modules"])]
    for installer in INSTALLERS:
        if local := result.get(installer, {}).get("local"):
            records = {name: LocalFiles(*fields) for name, fields in local.items()}
            changed = {
                name: entry._replace(archive=entry.archive and change(entry.archive))
                for name, entry in records.items()
            }
            result[installer] = {**result[installer], "local": changed}
    return result


def persist(runtime: CoreWorker, parts: Mapping[str, Any]) -> dict[str, Any]:
    """Copy a runtime_env's archives to the GCS, and return the runtime_env with their new names."""
    with runtime.functions.uploading():
        return _map_archives(parts, partial(_persist_archive, runtime))


def upload(runtime: CoreWorker, runtime_env: Mapping[str, Any]) -> dict[str, Any]:
    """Upload the files of a runtime_env, and return a runtime_env that is valid on every node.

    Raises:
        RuntimeEnvSetupError: a directory, a module or the requirements cannot be read.
    """

    def publish(name: str) -> str:
        if isinstance(name, CarriedArchive):
            return _list_objects(runtime, parse_files_name(name)[0], name.refs)
        return name

    with runtime.functions.uploading():
        return _map_archives(_upload(runtime, runtime_env), publish)


def upload_for_job(runtime: CoreWorker, runtime_env: Mapping[str, Any]) -> dict[str, Any]:
    """Do upload(), and keep the files for as long as this process's job."""
    uploaded = upload(runtime, runtime_env)
    runtime.functions.pin(ids_in_text(repr(uploaded)))
    return uploaded


def upload_for_pickle(runtime: CoreWorker, runtime_env: Mapping[str, Any]) -> dict[str, Any]:
    """Do upload() for the options of a remote function or class that is being pickled."""
    if functions.is_exporting():  # The code's entry names the archives, and so it keeps them.
        with runtime.functions.uploading():
            stored = persist(runtime, upload(runtime, runtime_env))
            runtime.functions.pin(ids_in_text(repr(stored)))
        return stored

    def carry(name: str) -> str:
        refs = runtime.functions.kept(_list_id(name))
        if not refs:  # It is in the GCS, or another process has pinned it.
            runtime.functions.pin([_list_id(name)])
        return carried_archive(parse_files_name(name)[0], refs) if refs else name

    hook = runtime_env.get(HOOK)
    others = {name: part for name, part in runtime_env.items() if name != HOOK}
    carried = _map_archives(upload(runtime, others), carry)
    return carried if hook is None else {**carried, HOOK: _carried_hook(runtime, hook)}


def _carried_hook(runtime: CoreWorker, hook: Any) -> Any:
    """Return a hook that contains its own pickle, because a value may outlive its sender's job.

    Only the workers of the runtime_env load that pickle: others may lack its modules.
    """
    if isinstance(hook, str):
        if "." in hook:
            return hook
        data = runtime.functions.fetch(bytes.fromhex(hook))
    elif isinstance(hook, partial) and hook.func is closure_tasks.call:
        return hook
    else:
        data = _pickle_hook(hook)
    return partial(closure_tasks.call, HOOK, data)


def _upload(runtime: CoreWorker, runtime_env: Mapping[str, Any]) -> dict[str, Any]:
    result = dict(runtime_env)
    excludes = tuple(result.pop("excludes", ()))
    if "working_dir" in result:
        result["working_dir"] = _upload_path(
            runtime, result["working_dir"], excludes, is_module=False
        )
    if "py_modules" in result:
        modules = result["py_modules"]
        result["py_modules"] = [
            _upload_path(runtime, module, excludes, is_module=True) for module in modules
        ]
    for installer in INSTALLERS:
        if installer in result:
            result[installer] = resolve_requirements(runtime, result[installer], excludes)
    if callable(result.get(HOOK)):
        # Unlike an import path, a hash has no dot.
        result[HOOK] = _put_code(runtime, _pickle_hook(result[HOOK])).hex()
    return result


def _pickle_hook(hook: Any) -> bytes:
    try:
        _function_id, data, refs = functions.export(hook)
    except SerializationError as error:
        raise _setup_error(f"{HOOK} can't be sent to workers: {error}") from error
    if refs:
        raise _setup_error(
            f"{HOOK} has refs in it, which may be freed before a worker starts: get() them"
        )
    return data


def resolve_requirements(
    runtime: CoreWorker | None, spec: Mapping[str, Any], excludes: tuple[str, ...]
) -> dict[str, Any]:
    """Return the `pip` or `uv` part of a runtime_env with the files that it refers to.

    Without a runtime, this function uploads nothing, and the result is valid only on this machine.
    """
    part = dict(spec)
    if "included" in part or "local" in part:
        return part  # An earlier call has rewritten it.
    requirements = Requirements(excludes)
    packages = spec["packages"]
    is_file = isinstance(packages, str)
    part["packages"] = (requirements.rewrite_file if is_file else requirements.rewrite_lines)(
        packages
    )
    if "options" in spec:
        part["options"] = requirements.rewrite_arguments(spec["options"])
    if requirements.included:
        part["included"] = requirements.included
    if requirements.local:
        part["local"] = {
            name: _upload_local(runtime, path) for name, path in requirements.local.items()
        }
    return part


def _upload_local(runtime: CoreWorker | None, local: LocalPath) -> LocalFiles:
    is_file = not os.path.isdir(local.path)
    record = partial(LocalFiles, local.path, is_file, local.is_links, local.excludes)
    try:
        contents = local.contents()
    except RuntimeEnvSetupError as error:
        # A large directory on a shared file system needs no copy. A node without it reports why.
        return record(str(os.stat(local.path).st_mtime_ns), "", str(error))
    archive = "" if runtime is None else _upload_contents(runtime, local.path, contents)
    return record(local.fingerprint(), archive, "")


def _upload_path(
    runtime: CoreWorker, path: str, excludes: tuple[str, ...], *, is_module: bool
) -> str:
    """Upload a directory or module unless it is unchanged, and return its portable name."""
    if path.startswith(FILES):
        return path
    absolute = os.path.abspath(os.path.expanduser(path))
    if not os.path.exists(absolute):
        raise _setup_error(f"{path!r} does not exist: name a directory or file on this machine")
    is_archive = absolute.endswith((".zip", ".whl") if is_module else ".zip") and os.path.isfile(
        absolute
    )
    if not (is_module or is_archive or os.path.isdir(absolute)):
        raise _setup_error(f"working_dir {path!r} is neither a directory nor a zip file")
    prefix = os.path.basename(absolute) if is_module and os.path.isdir(absolute) else ""
    contents = archives.list_entries(absolute, excludes=excludes, inside=prefix)
    return _upload_contents(runtime, absolute, contents, is_archive=is_archive)


def _upload_contents(
    runtime: CoreWorker,
    path: str,
    contents: list[archives.ArchiveEntry],
    *,
    is_archive: bool = False,
) -> str:
    """Upload the files of a path once. With ``is_archive``, the path is a ready-made zip file."""
    key = (path, hash((is_archive, *contents)))
    uploads = runtime.functions.archives
    name = uploads.get(key)
    if name is None or not runtime.functions.use(_list_id(name)):
        _forget_collected(runtime, uploads)
        with tempfile.TemporaryFile() if not is_archive else open(path, "rb") as file:
            if is_archive:
                archives.validate(file, path)
            else:
                _pack(contents, file)
            name = uploads[key] = _put(runtime, file)
    return name


def _forget_collected(runtime: CoreWorker, archives: dict[Any, str]) -> None:
    for key, name in [*archives.items()]:
        if not runtime.functions.has(_list_id(name)):
            archives.pop(key, None)


def _list_id(name: str) -> bytes:
    """Return the entry of the function table that lists the parts of an archive."""
    return bytes.fromhex(parse_files_name(name)[1].rpartition("-")[2])


def _pack(contents: list[archives.ArchiveEntry], file: IO[bytes]) -> None:
    try:
        archives.pack(contents, file)
    except OSError as error:
        raise _setup_error(f"{error.filename} can't be sent to workers: {error.strerror}") from None
    file.flush()


def _put(runtime: CoreWorker, file: IO[bytes]) -> str:
    """Store a file as objects, and return its portable name.

    The objects are small compared with the store, so that some can spill under memory pressure.
    """
    import numpy

    data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    digest = code_hash(memoryview(data)).hex()
    for name in [*runtime.functions.archives.values()]:
        if parse_files_name(name)[0] == digest and runtime.functions.use(_list_id(name)):
            return name
    parts = (
        numpy.frombuffer(data, numpy.uint8, min(_OBJECT_BYTES, len(data) - start), start)
        for start in range(0, len(data), _OBJECT_BYTES)
    )
    refs = [runtime.objects.put(part, partial(ObjectRef, runtime)) for part in parts]
    return _list_objects(runtime, digest, refs)


def _list_objects(runtime: CoreWorker, digest: str, refs: Sequence[ObjectRef[Any]]) -> str:
    """Store the list of an archive's objects, and return the archive's name."""
    list_id = _put_code(runtime, b"".join(ref.id for ref in refs), refs)
    runtime.functions.keep(list_id, refs)
    return files_name(digest, _OBJECTS_PREFIX + list_id.hex())


def read(runtime: CoreWorker, name: str) -> Iterator[Any]:
    """Yield the parts of an archive as buffers. Raise a ClusterError if it is lost."""
    is_in_gcs = parse_files_name(name)[1].startswith(_GCS_PREFIX)
    for part in ids_in_list(runtime.functions.fetch(_list_id(name))):
        if is_in_gcs:
            yield runtime.functions.fetch(part)
        else:
            yield runtime.getter.get_one(restore(part), None)


def _persist_archive(runtime: CoreWorker, name: str) -> str:
    """Copy an archive to the GCS unless it is there, and return its new name."""
    digest, location = parse_files_name(name)
    if location.startswith(_GCS_PREFIX):
        return name
    copies = runtime.functions.archive_copies
    if (copy := copies.get(digest)) is not None and runtime.functions.use(_list_id(copy)):
        return copy
    _forget_collected(runtime, copies)
    names = b""
    for part in read(runtime, name):
        data = memoryview(part).cast("B")
        for start in range(0, len(data), _PART_BYTES):
            names += _put_code(runtime, bytes(data[start : start + _PART_BYTES]))
    copy = copies[digest] = files_name(digest, _GCS_PREFIX + _put_code(runtime, names).hex())
    return copy


def _put_code(runtime: CoreWorker, data: bytes, refs: Sequence[ObjectRef[Any]] = ()) -> bytes:
    digest = code_hash(data)
    runtime.functions.store(digest, data, refs)
    return digest


def _setup_error(text: str) -> RuntimeEnvSetupError:
    return RuntimeEnvSetupError(f"runtime_env: {text}", option="runtime_env")
