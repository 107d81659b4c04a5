"""Maps the errors of `zray-node` commands to messages and exit codes."""

import os
import sys
from collections.abc import Callable
from typing import Any

import typer

from zray import errors
from zray.cli import nodes

_UsageError: Any = typer.BadParameter.__base__
"""click's UsageError. Some releases of typer bundle their own copy of click."""


def run_guarded(command: Callable[[], Any], *, as_json: bool, program: str = "zray-node") -> int:
    """Run a command and return its exit code. Only zray's own errors lose their traceback."""
    try:
        status = command()
        return status if isinstance(status, int) else 0
    except _UsageError as error:
        _print_json_error(error.format_message(), "UsageError")
        return 2
    except typer.Abort:
        return 130
    except errors.ZrayError as error:
        if as_json:
            _print_json_error(str(error), type(error).__name__)
        else:
            typer.echo(f"{program}: {error}", err=True)
        if isinstance(error, nodes.NoNodeError):
            return 3
        return 2 if isinstance(error, errors.OptionError) else 1
    except BrokenPipeError:
        # The reader of the output has exited, as in `zray-node logs | head`.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1


def _print_json_error(error: str, kind: str) -> None:
    import json

    typer.echo(json.dumps({"error": error, "type": kind}))
