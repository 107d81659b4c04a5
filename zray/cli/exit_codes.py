"""What `zray-node` says when a command fails, and with which exit code it ends.

What    zray's own errors become a line on stderr, or of JSON.
Never   hides the traceback of any other error.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

import typer

from zray import errors
from zray.cli import nodes

_UsageError: Any = typer.BadParameter.__base__
"""That of click, of which some releases of typer have a copy of their own."""


def guarded(command: Callable[[], Any], *, as_json: bool) -> int:
    """Run a command; zray's own errors become a line on stderr and an exit code."""
    try:
        status = command()
        return status if isinstance(status, int) else 0
    except _UsageError as error:
        _say_as_json(error.format_message(), "UsageError")
        return 2
    except typer.Abort:
        return 130
    except errors.ZrayError as error:
        if as_json:
            _say_as_json(str(error), type(error).__name__)
        else:
            typer.echo(f"zray-node: {error}", err=True)
        if isinstance(error, nodes.NoNodeError):
            return 3
        return 2 if isinstance(error, errors.OptionError) else 1
    except BrokenPipeError:
        # Who read our output has left, as in `zray-node logs | head`.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1


def _say_as_json(error: str, kind: str) -> None:
    import json

    typer.echo(json.dumps({"error": error, "type": kind}))
