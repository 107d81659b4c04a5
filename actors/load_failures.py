"""Explains why this node cannot load a task or an actor, for the scheduler that tries another.

A load failure comes before the function or constructor is called, so another attempt is always
safe. An import that fails inside the function is an ordinary exception, and only gets a note.
"""

from __future__ import annotations

import os

from zray.errors import RuntimeEnvSetupError, SerializationError
from zray.protocol.version import PYTHON

LOAD_ERRORS = (SerializationError, RuntimeEnvSetupError)
_MODULE_ADVICE = (
    "Install the module there, or name it in runtime_env (pip, py_modules or working_dir). By"
    " default, only the Python files below the script's folder are sent"
)


def _describe(node: bytes) -> str:
    return f"node {node.hex()} ({os.uname().nodename}, Python {PYTHON})"


def add_node(error: BaseException, node: bytes) -> None:
    """Add the node, and the remedy for a missing module, to the message of a load failure."""
    text = f"{_describe(node)} cannot load it, nor can another node that may run it: {error}"
    error.args = (
        f"{text}. {_MODULE_ADVICE}" if isinstance(error.__cause__, ImportError) else text,
    )


def missing_module_note(node: bytes) -> str:
    """Return the note for a ModuleNotFoundError that running code has raised."""
    return f"The import failed on {_describe(node)}. {_MODULE_ADVICE}."
