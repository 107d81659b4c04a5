"""The file of node types."""

import pytest

from tests.deploy.fakes import check_command_line
from zray.autoscaler.config import read_file
from zray.errors import OptionError

VALID = '[types.a]\nprovider = "local"\nmax = 1\n'


def read(tmp_path, text):
    (tmp_path / "pools.toml").write_text(text, encoding="utf-8-sig", newline="\r\n")
    return read_file(str(tmp_path / "pools.toml"))


def test_types_inherit_the_top_level_and_commands_are_relative_to_the_file(tmp_path):
    (tmp_path / "my vm").touch(0o700)
    text = f"""idle = 5\n{VALID}
    [types.b]
    provider = "command"
    start = ["./my vm", "up"]
    stop = "'./my vm' down"
    max = 2
    idle = 7
    memory = "1GiB"
    preload = ["json", "csv"]
    lineage_copies = 2
    resources = {{license = 1}}
    """
    first, second = read(tmp_path, text)
    assert (first.kind.idle_s, second.kind.idle_s) == (5, 7)
    assert second.stop == [str(tmp_path / "my vm"), "down"]
    assert second.kind.resources == {"CPU": 10_000, "license": 10_000, "memory": 10_000 << 30}
    assert "json,csv" in second.node_options("name")
    check_command_line(["zray-node", "start", *second.node_options("name")])


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("max = ", "can't be read"),
        ("types = 3", "needs a table"),
        ("[types.a]\nmax = 1", "name a provider"),
        ('[types.a]\nprovider = "local"', "set max"),
        (VALID + "min = 2", "min must not exceed max"),
        (VALID + "num_cpu = 2", "did you mean num_cpus"),
        (VALID + "idle = nan", "number of seconds"),
        (VALID + "args = [1]", "list of strings"),
        (VALID + 'stop = "true"', "no other provider takes them"),
        (VALID.replace("local", "cloud"), "one of local, slurm"),
        (VALID.replace("local", "command") + 'start = "./no"\nstop = "true"', "not an executable"),
        (VALID.replace("local", "kubernetes") + "drain_s = 3", "drain_s in the manifest"),
    ],
)
def test_a_bad_file_says_what_to_change(tmp_path, text, message):
    with pytest.raises(OptionError, match=message):
        read(tmp_path, text)
