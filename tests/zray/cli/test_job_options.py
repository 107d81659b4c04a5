"""The options of `zray-node run` and of the alias's `ray` command, without a node."""

import json
import shlex
import subprocess

import pytest

from zray import cli
from zray.alias import command
from zray.alias.command import shell_command
from zray.cli import job_env
from zray.launch.config import inherit_job_env
from zray.protocol.detached_jobs import CONTEXT_VARIABLE
from zray.protocol.ids import WORKER_VARIABLE
from zray.protocol.runtime_env import JOB_ENV_VARIABLE


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("start --address=head:6379", "--join"),
        ("job submit -- python x.py", "run --detach"),
        ("run --detach --envv A=1 x.py", "No such option"),
        ("run --env NOT_IN_THIS_SHELL x.py", "no such variable"),
        ("run --runtime-env '{a' x.py", "not valid JSON"),
        ("""run --runtime-env '{"conda": "a"}' x.py""", "conda is not supported"),
    ],
)
def test_wrong_usage_gets_a_hint(line, hint, capsys):
    with pytest.raises(SystemExit, match="2"):
        cli.main(shlex.split(line))
    assert hint in capsys.readouterr().err


@pytest.mark.parametrize(
    "line",
    [
        "start --head --redis-password secret",
        "job submit --entrypoint-num-gpus 1 -- python x.py",
        """job submit --headers='{"a": "secret"}' -- python x.py""",
        "stop --grace-period=3",
    ],
)
def test_the_ray_command_refuses_other_flags_by_name(line):
    with pytest.raises(ValueError, match="does not support --") as caught:
        command.parse(shlex.split(line))
    assert caught.value.option in line
    assert "secret" not in str(caught.value)


def test_the_flags_take_precedence_over_a_yaml_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("C", "shell")
    (tmp_path / "env.yaml").write_text("working_dir: missing\nenv_vars: {A: file, B: file}")
    assert job_env.from_options("env.yaml", ".", ["B=x=y", "C"]) == {
        "working_dir": str(tmp_path),
        "env_vars": {"A": "file", "B": "x=y", "C": "shell"},
    }


def test_init_inherits_the_runtime_env_of_its_job_but_not_the_identity_of_its_driver():
    environ = {
        JOB_ENV_VARIABLE: json.dumps({"pip": "a", "working_dir": "w", "env_vars": {"A": "1"}}),
        CONTEXT_VARIABLE: json.dumps(["job", "/node"]),
        WORKER_VARIABLE: "supervisor",
        "RAY_ADDRESS": "/node",
    }
    merged = inherit_job_env({"uv": "b", "env_vars": environ}, "/node", environ)
    assert merged == {"uv": "b", "working_dir": "w", "env_vars": {"A": "1"}}
    assert inherit_job_env({}, "/another-node", environ) == {}


def test_a_subprocess_of_a_worker_does_not_pass_its_identity_to_other_workers():
    environ = {WORKER_VARIABLE: "parent", "RAY_ADDRESS": "/node", "A": "1"}
    assert inherit_job_env({"env_vars": environ}, "/node", environ) == {"env_vars": {"A": "1"}}


@pytest.mark.parametrize(("is_embedded", "value"), [(True, "shell:x"), (False, "${A}:x")])
def test_a_variable_is_expanded_once(is_embedded, value):
    environ = {JOB_ENV_VARIABLE: json.dumps({"env_vars": {"A": "${A}:x"}}), "A": "shell:x"}
    assert inherit_job_env({}, None, environ, is_embedded=is_embedded) == {"env_vars": {"A": value}}


def test_a_variable_is_not_copied_if_expansion_would_change_it(monkeypatch):
    monkeypatch.setenv("TOKEN", "a${b}c")
    with pytest.raises(ValueError, match="would expand"):
        job_env.from_options(None, None, ["TOKEN"])


@pytest.mark.parametrize(
    ("words", "output"),
    [
        (["echo a && echo $OUT"], "a\n/out\n"),
        (["echo", "a", ">", "b", "2>&1", "|", "cat"], "a > b 2>&1 | cat\n"),
        (["echo", "$OUT/x", "--to=${OUT}"], "$OUT/x --to=${OUT}\n"),
        (
            ["echo", "f('x')", "a$OUT", "${a.b}", "$OUT  b", "*", ";"],
            "f('x') a$OUT ${a.b} $OUT  b * ;\n",
        ),
    ],
)
def test_the_shell_of_a_job_interprets_only_a_single_word(words, output) -> None:
    command = ["/bin/sh", "-c", shell_command(words)]
    assert subprocess.check_output(command, env={"OUT": "/out"}, text=True) == output


@pytest.mark.parametrize("operator", ["&&", "||"])
def test_a_list_of_commands_in_several_words_is_refused(operator) -> None:
    with pytest.raises(ValueError, match="whole command as one word"):
        shell_command(["python", "a.py", operator, "python", "b.py"])
