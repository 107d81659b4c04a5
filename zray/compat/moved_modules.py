"""The current name of each module that a pickle of an earlier release can refer to.

Journals, lineage logs and backups outlive a release. tests/house/stored_names.txt lists the
functions and classes that they can name. zray/alias/import_hooks.py redirects the imports.
"""

import importlib
import sys

MOVED = {
    "zray._decorators": "zray.decorators",
    "zray._delegation": "zray.actor.delegation",
    "zray._dynamic_returns": "zray.client.dynamic_returns",
    "zray._exception_fields": "zray.serialization.exception_fields",
    "zray._global_state": "zray.client.global_state",
    "zray._ray_ids": "zray.client.ray_ids",
    "zray._timeline": "zray.util.timeline",
    "zray.actors.states": "zray.compat.legacy_checkpoint",
    "zray.client.put_off": "zray.client.placeholders",
    "zray.current": "zray.client.global_state",
    "zray.dynamic_returns": "zray.client.dynamic_returns",
    "zray.exception_fields": "zray.serialization.exception_fields",
    "zray.identities": "zray.client.ray_ids",
    "zray.remote_decorators": "zray.decorators",
    "zray.serialization.import_folders": "zray.serialization.sys_path",
    "zray.serialization.made_anew": "zray.serialization.closure_tasks",
    "zray.serialization.own_classes": "zray.compat.legacy_pickles",
    "zray.serialization.own_code": "zray.compat.legacy_pickles",
    "zray.trace": "zray.util.timeline",
    "zray.util.collective.membership": "zray.util.collective.group_manager",
}


def forward(module: str, target: str, *names: str) -> None:
    """Let pickle find names of `module` that have moved to `target`, without importing that."""

    def find(name: str) -> object:
        if name not in names:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(importlib.import_module(target), name)

    vars(sys.modules[module])["__getattr__"] = find
