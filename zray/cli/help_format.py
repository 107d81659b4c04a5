"""The layout of `zray-node --help`: command groups, one example per line, and bare flags."""

from __future__ import annotations

from typing import Any

from typer.core import TyperCommand, TyperGroup

PANELS = {
    "Nodes and clusters": ("start", "stop", "drain", "autoscale", "launch", "gcs", "delete-state"),
    "Programs": ("run", "wait", "cancel", "alias", "gateway", "kill"),
    "Monitoring": ("status", "list", "logs", "dashboard"),
    "Diagnostics": ("why", "lineage", "debug", "replay", "state", "doctor", "bench"),
    "Security": ("keygen", "keys"),
}
"""The headings of `zray-node --help` and their commands, in display order."""


class Command(TyperCommand):
    """A command of zray-node, whose epilog is a list of examples."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        if self.epilog:
            title, *examples = (line.strip() for line in self.epilog.splitlines() if line.strip())
            self.epilog = "\n\n".join([title, *(f"- `{example}`" for example in examples)])

    def get_params(self, ctx: Any) -> list[Any]:
        return _without_flag_placeholders(super().get_params(ctx))


class Group(TyperGroup):
    """A command of zray-node that has subcommands."""

    def get_params(self, ctx: Any) -> list[Any]:
        return _without_flag_placeholders(super().get_params(ctx))


class RootGroup(Group):
    """The zray-node command itself, which lists its subcommands under the headings of PANELS."""

    def __init__(self, **options: Any) -> None:
        super().__init__(**options)
        ordered: dict[str, Any] = {}
        for panel, names in PANELS.items():
            for name in names:
                ordered[name] = self.commands[name]
                ordered[name].rich_help_panel = panel
        self.commands = {**ordered, **self.commands}


def _without_flag_placeholders(params: list[Any]) -> list[Any]:
    """Blank the value placeholder of each flag, which typer would print as <bool>."""
    for param in params:
        if getattr(param, "is_flag", False) and param.metavar is None:
            param.metavar = " "
    return params
