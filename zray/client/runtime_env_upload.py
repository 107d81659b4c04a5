"""Folders, modules and requirements of a runtime_env, sent to where work runs.

What    send() returns a runtime_env that means the same on every node: it sends folders and
        modules, each once, and names them by their hash; read() returns the files by that name, in
        any process of the job. They are objects of who sends them, and go with it. What a
        detached actor needs outlives its driver: keep() puts that into the GCS, as code is.
Never   fetches anything from outside, or sends what its owner ignores.
"""

from __future__ import annotations

import hashlib
import mmap
import os
import tempfile
from collections.abc import Iterator, Mapping
from functools import partial
from typing import IO, Any

from zray.client.core_worker import Runtime
from zray.errors import RuntimeEnvSetupError, SerializationError
from zray.host import archives
from zray.host.requirements import LocalPath, Requirements
from zray.protocol.runtime_env import FILES, HOOK, INSTALLERS, LocalFiles, files_at, files_name
from zray.refs import ObjectRef, restore
from zray.serialization import functions

_HASH_BYTES = 16
_OBJECT_BYTES = 16 << 20
_PART_BYTES = 4 << 20
"""Of files in the GCS: the node does other things between two of them."""
_IN_GCS = "gcs-"


def keep(runtime: Runtime, parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return parts of a runtime_env whose files are there when this process has gone."""
    found = dict(parts)
    if "working_dir" in found:
        found["working_dir"] = _kept(runtime, found["working_dir"])
    if "py_modules" in found:
        found["py_modules"] = [_kept(runtime, each) for each in found["py_modules"]]
    for installer in INSTALLERS:
        if local := found.get(installer, {}).get("local"):
            records = {name: LocalFiles(*fields) for name, fields in local.items()}
            kept = {
                name: each._replace(archive=each.archive and _kept(runtime, each.archive))
                for name, each in records.items()
            }
            found[installer] = {**found[installer], "local": kept}
    return found


def send(runtime: Runtime, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a runtime_env that means the same on every node.

    Raises RuntimeEnvSetupError where a folder, a module or the requirements can't be read.
    """
    found = dict(given)
    excludes = tuple(found.pop("excludes", ()))
    if "working_dir" in found:
        found["working_dir"] = _send_files(runtime, found["working_dir"], excludes, is_module=False)
    if "py_modules" in found:
        modules = found["py_modules"]
        found["py_modules"] = [
            _send_files(runtime, each, excludes, is_module=True) for each in modules
        ]
    for installer in INSTALLERS:
        if installer in found:
            found[installer] = _send_requirements(runtime, found[installer], excludes)
    if callable(found.get(HOOK)):
        found[HOOK] = _send_hook(runtime, found[HOOK])
    return found


def _send_hook(runtime: Runtime, hook: Any) -> str:
    """Put a function into the GCS; returns its hash, which is no name of a module's."""
    try:
        identity, data, refs = functions.export(hook)
    except SerializationError as error:
        raise _refused(f"{HOOK} can't be sent to workers: {error}") from error
    if refs:
        raise _refused(f"{HOOK} has refs in it, which may be gone when a worker begins: get() them")
    runtime.functions.put(identity, data)
    return identity.hex()


def _send_requirements(
    runtime: Runtime, given: Mapping[str, Any], excludes: tuple[str, ...]
) -> dict[str, Any]:
    """Return the `pip` or `uv` part of a runtime_env with the files that it refers to."""
    part = dict(given)
    if "included" in part or "local" in part:
        return part  # An earlier call has rewritten it.
    requirements = Requirements(excludes)
    packages = given["packages"]
    is_file = isinstance(packages, str)
    part["packages"] = (requirements.of_file if is_file else requirements.of_lines)(packages)
    if "options" in given:
        part["options"] = requirements.of_arguments(given["options"])
    if requirements.included:
        part["included"] = requirements.included
    if requirements.local:
        part["local"] = {name: _send_local(runtime, at) for name, at in requirements.local.items()}
    return part


def _send_local(runtime: Runtime, local: LocalPath) -> LocalFiles:
    is_file = not os.path.isdir(local.path)
    record = partial(LocalFiles, local.path, is_file, local.is_links, local.excludes)
    try:
        contents = local.contents()
    except RuntimeEnvSetupError as error:
        # A large directory on a shared file system needs no copy. A node without it reports why.
        return record(str(os.stat(local.path).st_mtime_ns), "", str(error))
    return record(local.fingerprint(), _send_contents(runtime, local.path, contents), "")


def _send_files(runtime: Runtime, path: str, excludes: tuple[str, ...], *, is_module: bool) -> str:
    """Send a folder or module, unless it has not changed since; returns its name everywhere."""
    if path.startswith(FILES):
        return path
    whole = os.path.abspath(os.path.expanduser(path))
    if not os.path.exists(whole):
        raise _refused(f"{path!r} is not there: name a folder or file of this machine")
    is_archive = whole.endswith((".zip", ".whl") if is_module else ".zip") and os.path.isfile(whole)
    if not (is_module or is_archive or os.path.isdir(whole)):
        raise _refused(f"working_dir {path!r} is neither a folder nor a zip file")
    inside = os.path.basename(whole) if is_module and os.path.isdir(whole) else ""
    contents = archives.contents_of(whole, excludes=excludes, inside=inside)
    return _send_contents(runtime, whole, contents, is_archive=is_archive)


def _send_contents(
    runtime: Runtime, whole: str, contents: list[archives.Content], *, is_archive: bool = False
) -> str:
    """Send the files of a path once. With ``is_archive`` the path is a zip file, sent as it is."""
    key = (whole, hash((is_archive, *contents)))
    known = runtime.job.uploads.get(key)
    if known is None:
        with tempfile.TemporaryFile() if not is_archive else open(whole, "rb") as file:
            if is_archive:
                archives.check(file, whole)
            else:
                _pack(contents, file)
            known = runtime.job.uploads[key] = _put(runtime, file)
    return known[0]


def _pack(contents: list[archives.Content], file: IO[bytes]) -> None:
    try:
        archives.pack(contents, file)
    except OSError as error:
        raise _refused(f"{error.filename} can't be sent to workers: {error.strerror}") from None
    file.flush()


def _put(runtime: Runtime, file: IO[bytes]) -> tuple[str, list[ObjectRef[Any]]]:
    """Make objects of a file; returns its name everywhere, and what keeps them.

    Each is small beside a store's memory: where that is short, some go to disk.
    """
    import numpy

    data = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    digest = hashlib.blake2b(data, digest_size=_HASH_BYTES).hexdigest()
    for name, refs in runtime.job.uploads.values():
        if files_at(name)[0] == digest:
            return name, refs
    parts = (
        numpy.frombuffer(data, numpy.uint8, min(_OBJECT_BYTES, len(data) - at), at)
        for at in range(0, len(data), _OBJECT_BYTES)
    )
    refs = [runtime.objects.put(part, partial(ObjectRef, runtime)) for part in parts]
    with runtime.lock:
        for ref in refs:
            runtime.session.references.share(ref.key)
    return files_name(digest, ",".join(ref.hex() for ref in refs)), refs


def read(runtime: Runtime, name: str) -> Iterator[Any]:
    """Yield an archive part by part, each as something that has a buffer.

    Raises an error of the cluster where it is nowhere.
    """
    place = files_at(name)[1]
    if not place.startswith(_IN_GCS):
        for identity in place.split(","):
            yield runtime.getter.get_one(restore(bytes.fromhex(identity)), None)
        return
    names = runtime.functions.fetch(bytes.fromhex(place.removeprefix(_IN_GCS)))
    for at in range(0, len(names), _HASH_BYTES):
        yield runtime.functions.fetch(names[at : at + _HASH_BYTES])


def _kept(runtime: Runtime, name: str) -> str:
    """Put files into the GCS, where they are not there; returns their name from then on."""
    digest, place = files_at(name)
    if place.startswith(_IN_GCS):
        return name
    names = b""
    for part in read(runtime, name):
        data = memoryview(part).cast("B")
        for at in range(0, len(data), _PART_BYTES):
            names += _put_code(runtime, bytes(data[at : at + _PART_BYTES]))
    return files_name(digest, _IN_GCS + _put_code(runtime, names).hex())


def _put_code(runtime: Runtime, data: bytes) -> bytes:
    identity = hashlib.blake2b(data, digest_size=_HASH_BYTES).digest()
    runtime.functions.put(identity, data)
    return identity


def _refused(text: str) -> RuntimeEnvSetupError:
    return RuntimeEnvSetupError(f"runtime_env: {text}", option="runtime_env")
