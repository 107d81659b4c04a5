"""Explains why this node cannot load a task or an actor, for the scheduler that tries another.

A load failure comes before the function or constructor is called, so another attempt is always
safe. An import that fails inside the function is an ordinary exception, and only gets a note.
"""

import os

from zray.errors import RuntimeEnvSetupError, SerializationError
from zray.protocol.version import PYTHON

from .runtime_env.module_overlay import DATA_ADVICE, overlay

LOAD_ERRORS = (SerializationError, RuntimeEnvSetupError)
_MODULE_ADVICE = (
    "Install the module there, or name it in runtime_env (pip, py_modules or working_dir). By"
    " default, only the modules that the driver has imported, their packages and the Python files"
    " below the script's folder are sent"
)


def _describe(node: bytes) -> str:
    return f"node {node.hex()} ({os.uname().nodename}, Python {PYTHON})"


def add_node(error: BaseException, node: bytes) -> None:
    """Add the node, and the remedy for a missing module, to the message of a load failure."""
    text = f"{_describe(node)} cannot load it, nor can another node that may run it: {error}"
    advice = _advice_for(error.__cause__)
    error.args = (f"{text}. {advice}" if advice else text,)


def add_note(error: BaseException, node: bytes) -> None:
    """Add the remedy to an error that running code has raised for a missing module or file."""
    if advice := _advice_for(error):
        failed = "The import failed" if isinstance(error, ImportError) else "The file is missing"
        error.add_note(f"{failed} on {_describe(node)}. {advice}.")


def _advice_for(error: BaseException | None) -> str:
    if isinstance(error, FileNotFoundError) and overlay.is_away:
        return DATA_ADVICE
    return _MODULE_ADVICE if isinstance(error, ImportError) else ""
