"""Packs the modules below a script's folder, for the workers on other machines.

The archive is an entry of the function table, so it reaches a node only when a worker there asks
for it, and it outlives the driver as the classes of detached actors do. Its name is one of the
job's details, beside sys.path. As a variable of the workers it would keep every job from using the
workers that a node has started in advance. actors/runtime_env/module_overlay.py imports from it.
"""

from __future__ import annotations

import hashlib
import io
import logging
import os
import sys
from collections.abc import Mapping
from typing import Any, NamedTuple

from zray.errors import RuntimeEnvSetupError
from zray.host import archives, script_folder
from zray.host.paths import folder_identity, to_portable
from zray.protocol.limits import SCRIPT_MODULES_BYTES_MAX, SCRIPT_MODULES_FILES_MAX
from zray.protocol.runtime_env import ScriptModules
from zray.serialization.functions import FUNCTION_ID_BYTES


class PackedModules(NamedTuple):
    """The record for a job's details, and the archive that it names."""

    modules: ScriptModules
    data: bytes


def pack(runtime_env: Mapping[str, Any]) -> PackedModules | None:
    """Return the modules as they are now, or None if the job's runtime_env needs no addition.

    Raises:
        RuntimeEnvSetupError: a file cannot be read.
    """
    folder = script_folder.find()
    if folder is None:
        return None
    working_dir = runtime_env.get("working_dir", "")
    working_dir = working_dir and os.path.realpath(os.path.expanduser(working_dir))
    if working_dir == os.path.realpath(folder):
        return None
    script = os.path.realpath(getattr(sys.modules["__main__"], "__file__", None) or "")
    file, excludes = io.BytesIO(), runtime_env.get("excludes", ())
    try:
        sources = script_folder.list_sources(folder, excludes=excludes, working_dir=working_dir)
        archives.pack(sources.entries, file)
    except OSError as error:
        raise RuntimeEnvSetupError(
            f"{error.filename} can't be sent to workers: {error.strerror}. Name it in a"
            " .rayignore, or pass send_modules=False to zray.init()",
            option="send_modules",
        ) from None
    if sources.omitted:
        logging.getLogger("zray").warning(
            "zray: the Python files in %s exceed the limit of %d MiB or %d files, so other machines"
            " do not get %d of them, such as %s. Leave out others with a .rayignore, or pass"
            " send_modules=False to zray.init()",
            *(folder, SCRIPT_MODULES_BYTES_MAX >> 20, SCRIPT_MODULES_FILES_MAX),
            *(len(sources.omitted), sources.omitted[0]),
        )
    if all(each.path == script for each in sources.entries):
        return None  # The script's own code is pickled by value.
    data = file.getvalue()
    digest = hashlib.blake2b(data, digest_size=FUNCTION_ID_BYTES).hexdigest()
    return PackedModules(ScriptModules(to_portable(folder), folder_identity(folder), digest), data)
