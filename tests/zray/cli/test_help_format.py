"""The command groups and the value placeholders of `zray-node --help`."""

import re

import pytest
from typer.testing import CliRunner

from zray.cli import dashboard, nodes
from zray.cli.commands import app
from zray.cli.help_format import PANELS


def help_text(*command):
    result = CliRunner().invoke(app, [*command, "--help"], env={"COLUMNS": "200"})
    assert result.exit_code == 0, result.output
    return re.sub(r"\x1b\[[\d;]*m", "", result.output)


def test_help_lists_every_command_under_its_heading():
    panels = re.findall(r"[╭┌]─ ([\w ]+) ─(.*?)[╰└]", help_text(), flags=re.DOTALL)
    listed = [(title, tuple(re.findall(r"(?m)^│ (\w[\w-]*)", body))) for title, body in panels]
    assert listed == [("Options", ()), *PANELS.items()]


def test_the_dashboard_command_passes_on_its_flags(monkeypatch):
    served = []
    monkeypatch.setattr(nodes, "running_directory", lambda directory: directory)
    monkeypatch.setattr(
        dashboard, "serve_dashboard", lambda *arguments: served.append(arguments) or 0
    )
    result = CliRunner().invoke(app, ["dashboard", "--dir", "node", "--port", "7", "--open"])
    assert result.exit_code == 0, result.output
    ((directory, options),) = served
    assert (directory, options["port"], options["open_browser"]) == ("node", 7, True)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["", "start", "keys", "keys list", "gcs", "gcs backup"])
def test_flags_have_no_value_placeholder(command):
    assert "<bool>" not in help_text(*command.split())
