"""How `zray-node COMMAND --help` looks.

What    Command has each example of an epilog on a line of its own, and says the type of what an
        option takes, and none of a flag.
Never   adds a word to what the commands say.
"""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand


class Command(TyperCommand):
    """A command of zray-node."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        if self.epilog:
            title, *examples = (line.strip() for line in self.epilog.splitlines() if line.strip())
            self.epilog = "\n\n".join([title, *(f"- `{example}`" for example in examples)])

    def get_params(self, ctx: Any) -> list[Any]:
        """Return the parameters, that of --help too."""
        params: list[Any] = list(super().get_params(ctx))
        for each in params:
            if getattr(each, "is_flag", False) and each.metavar is None:
                each.metavar = " "
        return params
