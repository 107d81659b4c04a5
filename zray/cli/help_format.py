"""The layout of `zray-node --help`, and the hints for users who type Ray's commands."""

from typing import Any

from typer.core import TyperCommand, TyperGroup

from zray import errors

PANELS = {
    "Nodes and clusters": (
        "start",
        "stop",
        "drain",
        "autoscale",
        "launch",
        "gcs",
        "cluster-version",
        "delete-state",
    ),
    "Programs": ("run", "wait", "cancel", "alias", "gateway", "kill"),
    "Monitoring": ("status", "list", "logs", "dashboard"),
    "Diagnostics": ("why", "lineage", "debug", "replay", "state", "doctor", "bench"),
    "Security": ("keygen", "keys"),
}
"""The headings of `zray-node --help` and their commands, in display order."""
_JOB_HINT = (
    "use `zray-node run --detach`, and then `logs --job`, `wait`, `cancel` or `list jobs`."
    " `zray-node alias install` provides `ray job` itself"
)
_START_FLAG_OF = {
    "--address": "--join HOST:PORT",
    "--node-ip-address": "--host IP",
    "--object-manager-port": "--bulk-port PORT",
    "--object-spilling-directory": "--spill-directory DIR",
    "--temp-dir": "--dir DIR",
}
"""Flags of `ray start`, for which the most similar name would be a wrong suggestion."""


class Command(TyperCommand):
    """A command of zray-node, whose epilog is a list of examples."""

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        if self.epilog:
            title, *examples = (line.strip() for line in self.epilog.splitlines() if line.strip())
            self.epilog = "\n\n".join([title, *(f"- `{example}`" for example in examples)])

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        for flag in (word.partition("=")[0] for word in args):
            if self.name == "start" and flag in _START_FLAG_OF:
                text = f"`start` has no option {flag}: use {_START_FLAG_OF[flag]}"
                raise errors.OptionError(text, option=flag)
        return super().parse_args(ctx, args)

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

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        if args[0] in ("job", "jobs", "submit") and not ctx.resilient_parsing:
            raise errors.OptionError(f"there is no command {args[0]}: {_JOB_HINT}", option=args[0])
        return super().resolve_command(ctx, args)


def _without_flag_placeholders(params: list[Any]) -> list[Any]:
    """Blank the value placeholder of each flag, which typer would print as <bool>."""
    for param in params:
        if getattr(param, "is_flag", False) and param.metavar is None:
            param.metavar = " "
    return params
