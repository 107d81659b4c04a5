"""Tests the precedence, parsing and validation of settings, and node directories."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

import zray
from zray.errors import NodeStartError, OptionError
from zray.host import node_directory
from zray.launch import config, node_address


def _resolve(
    folder: Path, given: dict[str, Any] | None = None, *, environ: dict[str, str] | None = None
) -> config.Resolved:
    return config.resolve(given or {}, environ=environ or {}, directory=str(folder))


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / ".git").mkdir()
    return tmp_path


def test_code_overrides_variables_and_variables_override_the_file(project: Path) -> None:
    (project / "zray.toml").write_text('num_cpus = 1\nnum_gpus = 2\nnamespace = "file"\n')
    found = _resolve(
        project,
        {"num_cpus": 3, "memory": None},
        environ={"ZRAY_NUM_CPUS": "2", "ZRAY_NUM_GPUS": "1"},
    )
    assert found.values == {"num_cpus": 3, "num_gpus": 1, "namespace": "file"}
    assert found.origins == {
        "num_cpus": "zray.init()",
        "num_gpus": "environment",
        "namespace": str(project / "zray.toml"),
    }
    assert found.node() == {"num_cpus": 3, "num_gpus": 1}


def test_a_falsy_value_given_in_code_overrides_the_file(project: Path) -> None:
    (project / "zray.toml").write_text("num_gpus = 2\nlog_to_driver = true\n")
    found = _resolve(project, {"num_gpus": 0, "log_to_driver": False})
    assert found.values == {"num_gpus": 0, "log_to_driver": False}


def test_pyproject_is_found_from_a_subdirectory(project: Path) -> None:
    (project / "pyproject.toml").write_text(
        "[tool.zray]\nnum_cpus = 4\nresources = {license = 2}\n"
    )
    below = project / "a" / "b"
    below.mkdir(parents=True)
    assert _resolve(below).values == {"num_cpus": 4, "resources": {"license": 2}}


def test_the_search_ends_at_the_root_of_the_repository(project: Path) -> None:
    (project / "zray.toml").write_text("num_cpus = 4\n")
    inner = project / "inner"
    (inner / ".git").mkdir(parents=True)
    assert _resolve(inner).values == {}


def test_zray_config_overrides_zray_toml_which_overrides_pyproject(project: Path) -> None:
    (project / "pyproject.toml").write_text("[tool.zray]\nnum_cpus = 4\n")
    (project / "zray.toml").write_text("num_cpus = 5\n")
    (project / "other.toml").write_text("num_cpus = 6\n")
    assert _resolve(project).values == {"num_cpus": 5}
    named = _resolve(project, environ={"ZRAY_CONFIG": str(project / "other.toml")})
    assert named.values == {"num_cpus": 6}
    with pytest.raises(OptionError, match=r"missing\.toml cannot be read"):
        _resolve(project, environ={"ZRAY_CONFIG": str(project / "missing.toml")})


@pytest.mark.parametrize(
    ("variables", "values"),
    [
        ({"ZRAY_NUM_CPUS": "2.5"}, {"num_cpus": 2.5}),
        ({"ZRAY_MEMORY": "4GiB"}, {"memory": 4 << 30}),
        ({"ZRAY_MEMORY": "1.5 kb"}, {"memory": 1500}),
        ({"ZRAY_OBJECT_STORE_MEMORY": "2000000"}, {"object_store_memory": 2_000_000}),
        ({"ZRAY_RESOURCES": '{"license": 0.5}'}, {"resources": {"license": 0.5}}),
        ({"ZRAY_LOG_TO_DRIVER": "false"}, {"log_to_driver": False}),
        ({"ZRAY_ADDRESS": ""}, {}),
        ({"ZRAY_TMPDIR": "/x", "OTHER": "1"}, {}),
    ],
)
def test_variables_are_parsed(
    project: Path, variables: dict[str, str], values: dict[str, Any]
) -> None:
    assert _resolve(project, environ=variables).values == values


@pytest.mark.parametrize(
    ("variables", "said"),
    [
        ({"ZRAY_NUM_CPU": "2"}, "did you mean ZRAY_NUM_CPUS"),
        ({"ZRAY_QQQ": "2"}, "there are ZRAY_ADDRESS"),
        ({"ZRAY_NUM_CPUS": "two"}, "ZRAY_NUM_CPUS='two'"),
        ({"ZRAY_NUM_CPUS": "-1"}, ">= 0"),
        ({"ZRAY_MEMORY": "much"}, "4GiB"),
        ({"ZRAY_OBJECT_STORE_MEMORY": "10"}, "1 MiB"),
        ({"ZRAY_OBJECT_STORE_MEMORY": "900TB"}, "419 TiB or less"),
        ({"ZRAY_RESOURCES": "license"}, "JSON"),
        ({"ZRAY_RESOURCES": '{"CPU": 1}'}, "num_cpus"),
        ({"ZRAY_LOG_TO_DRIVER": "perhaps"}, "True or False"),
    ],
)
def test_a_wrong_variable_is_refused_by_name(
    project: Path, variables: dict[str, str], said: str
) -> None:
    with pytest.raises(OptionError) as caught:
        _resolve(project, environ=variables)
    assert said in str(caught.value)


def test_an_unknown_key_of_a_file_is_refused_with_a_suggestion(project: Path) -> None:
    (project / "zray.toml").write_text("object_store_memroy = 5\n")
    with pytest.raises(OptionError) as caught:
        _resolve(project)
    assert "did you mean object_store_memory" in str(caught.value)
    assert str(project / "zray.toml") in str(caught.value)


def test_the_user_config_file_has_the_lowest_precedence(project: Path, tmp_path: Path) -> None:
    (tmp_path / "zray").mkdir()
    (tmp_path / "zray" / "zray.toml").write_text('num_cpus = 1\nkeys = "mine"\nport = 7\n')
    (project / "zray.toml").write_text("num_cpus = 2\n")
    environ = {"XDG_CONFIG_HOME": str(tmp_path)}
    found = _resolve(project, environ=environ)
    assert found.values == {"num_cpus": 2, "keys": "mine", "port": 7}
    assert found.origins["keys"] == str(tmp_path / "zray" / "zray.toml")
    assert _resolve(project, environ={"HOME": str(tmp_path / "nobody")}).values == {"num_cpus": 2}
    (tmp_path / "named.toml").write_text("")
    named = {**environ, "ZRAY_CONFIG": str(tmp_path / "named.toml")}
    assert _resolve(project, environ=named).values == {}, "only the named file is read"
    (tmp_path / "zray" / "zray.toml").write_text("num_cpu = 1\n")
    with pytest.raises(OptionError, match="did you mean num_cpus"):
        _resolve(project, environ=environ)


EVERY: list[tuple[str, Any, Any]] = [
    ("address", "zray://a:1", "zray://a:1"),
    ("driver_host", "10.0.0.9", "10.0.0.9"),
    ("driver_port", "7000", 7000),
    ("driver_bulk_port", "0", 0),
    ("driver_advertise", "b:2", "b:2"),
    ("keys", "/k", "/k"),
    ("host", "::1", "::1"),
    ("port", "6380", 6380),
    ("bulk_port", "6381", 6381),
    ("advertise", "b", "b"),
    ("labels", "zone=a", {"zone": "a"}),
    ("head", "yes", True),
    ("join", "a:1", ["tcp://a:1"]),
]


@pytest.mark.parametrize(("name", "text", "value"), EVERY)
def test_every_setting_of_a_cluster_is_taken_from_every_layer(
    project: Path, name: str, text: str, value: Any
) -> None:
    assert _resolve(project, {name: text}).values == {name: value}
    assert _resolve(project, environ={f"ZRAY_{name.upper()}": text}).values == {name: value}
    (project / "zray.toml").write_text(f'{name} = "{text}"\n')
    if name != "head":  # In a file, head is a boolean.
        assert _resolve(project).values == {name: value}
    assert _resolve(project, {name: text}).is_explicit(name)


def test_an_invalid_value_is_rejected_even_if_it_is_overridden(project: Path) -> None:
    (project / "zray.toml").write_text("num_cpus = -1\n")
    with pytest.raises(OptionError, match="num_cpus=-1"):
        _resolve(project, {"num_cpus": 1})


def test_a_file_that_is_not_toml_is_refused(project: Path) -> None:
    (project / "zray.toml").write_text("num_cpus: 1\n")
    with pytest.raises(OptionError, match="be read as TOML"):
        _resolve(project)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"num_cpu": 1}, "did you mean num_cpus"),
        ({"local_mode": True}, "__wrapped__"),
        ({"object_store_memory": 100}, "1 MiB"),
        ({"num_cpus": True}, "number"),
        ({"driver_prot": 1}, "did you mean driver_port"),
        ({"host": "10.0.0.7"}, "driver_host"),
        ({"address": "ray://host:10001"}, "zray://HOST:PORT"),
        ({"address": "zray://host"}, "HOST:PORT"),
        ({"address": "zray://host:0"}, "HOST:PORT"),
        ({"runtime_env": {"conda": "x"}}, "pip or uv"),
    ],
)
def test_init_rejects_unsupported_options(options: dict[str, Any], said: str) -> None:
    with pytest.raises(OptionError) as caught:
        zray.init(**options)
    assert said in str(caught.value)
    assert not zray.is_initialized()


def test_rays_tuning_options_are_accepted_with_one_warning() -> None:
    given = {"num_cpus": 1, "include_dashboard": True, "_system_config": {"a": 1}, "_b": None}
    with pytest.warns(UserWarning, match="accepts include_dashboard, _system_config") as caught:
        left = config.drop_ignored_options(given, "zray.init()", callers=0)
    assert left == {"num_cpus": 1}
    (warning,) = caught
    assert warning.filename == __file__


def test_rays_names_for_options_are_translated() -> None:
    assert config.translate_ray_names({"object_spilling_directory": "/d", "_memory": 1}) == {
        "spill_directory": "/d",
        "memory": 1,
    }


# -- node directories ----------------------------------------------------------------------------


def test_a_locked_directory_reports_its_holder_until_it_is_released(tmp_path: Path) -> None:
    assert node_directory.running_pid(str(tmp_path)) is None
    held = node_directory.lock(str(tmp_path))
    assert node_directory.running_pid(str(tmp_path)) == os.getpid()
    with pytest.raises(NodeStartError, match=f"pid {os.getpid()}"):
        node_directory.lock(str(tmp_path))
    os.close(held)
    assert node_directory.running_pid(str(tmp_path)) is None
    assert node_directory.has_hosted_node(str(tmp_path))


@pytest.fixture
def context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    return Path(node_address.registry_path())


def test_the_last_node_is_remembered_for_this_user_alone(context: Path) -> None:
    assert node_address.last_started() is None
    node_address.register("/first")
    node_address.register("/second")
    assert context.stat().st_mode & 0o777 == 0o600
    assert node_address.last_started() == "/second"
    node_address.unregister("/first")
    assert node_address.last_started() == "/second"
    node_address.unregister("/second")
    assert not context.exists()


def test_stopping_the_last_node_makes_the_previous_live_one_the_last(
    context: Path, tmp_path: Path
) -> None:
    held = []
    for name in ("first", "second", "third"):
        (tmp_path / name).mkdir()
        node_address.register(str(tmp_path / name))
        if name != "second":  # The second node was killed.
            held.append(node_directory.lock(str(tmp_path / name)))
    try:
        assert node_address.registered() == [
            str(tmp_path / name) for name in ("third", "second", "first")
        ]
        node_address.unregister(str(tmp_path / "third"))
        assert node_address.registered() == [str(tmp_path / "first")]
    finally:
        for descriptor in held:
            os.close(descriptor)


CLUSTERS: list[tuple[dict[str, Any], dict[str, Any] | None]] = [
    ({}, None),
    ({"head": True}, {}),
    ({"head": True, "port": "6380", "keys": "none"}, {"port": 6380, "keys": "none"}),
    ({"join": "10.0.0.7:6380"}, {"join": ["tcp://10.0.0.7:6380"]}),
    ({"join": "zray://a:1,[::1]:2"}, {"join": ["tcp://a:1", "tcp://[::1]:2"]}),
    ({"join": ["tcp://a:1"], "advertise": "b:2"}, {"join": ["tcp://a:1"], "advertise": "b:2"}),
]


@pytest.mark.parametrize(("given", "expected"), CLUSTERS)
def test_cluster_settings_are_parsed(
    project: Path, given: dict[str, Any], expected: dict[str, Any] | None
) -> None:
    assert _resolve(project, given).cluster() == expected


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ({"head": True, "join": "a:1"}, "head or join"),
        ({"port": 1}, "set head or join too"),
        ({"head": True, "port": 65536}, "65535"),
        ({"head": True, "port": "x"}, "number"),
        ({"join": "a"}, "HOST:PORT"),
        ({"join": "a:0"}, "HOST:PORT"),
        ({"join": "a:1,"}, "HOST:PORT"),
        ({"head": True, "advertise": "a:b"}, "HOST or HOST:PORT"),
        ({"labels": "zone"}, "zone=a"),
        ({"labels": "zone=a disk=ssd"}, "commas"),
        ({"labels": "{"}, "JSON"),
        ({"labels": {"zone": 1}}, "strings"),
        ({"labells": "zone=a"}, "did you mean labels"),
    ],
)
def test_invalid_cluster_settings_are_rejected(
    project: Path, given: dict[str, Any], said: str
) -> None:
    with pytest.raises(OptionError, match=said):
        _resolve(project, given).cluster()


def test_an_explicit_head_or_join_overrides_the_file(project: Path) -> None:
    (project / "zray.toml").write_text('join = "a:1"\nport = 7\n[labels]\nzone = "a"\n')
    found = _resolve(project)
    assert found.cluster() == {"join": ["tcp://a:1"], "port": 7}
    assert found.node() == {"labels": {"zone": "a"}}
    assert _resolve(project, {"head": True}).cluster() == {"port": 7}
    other = _resolve(project, {"join": "b:2"}, environ={"ZRAY_HEAD": "1"})
    assert other.cluster() == {"join": ["tcp://b:2"], "port": 7}


def test_a_port_in_a_file_does_not_make_a_cluster(project: Path) -> None:
    (project / "zray.toml").write_text("port = 7\n")
    assert _resolve(project).cluster() is None


@pytest.mark.parametrize(
    "text", ["zone=a,disk=ssd", '{"zone": "a", "disk": "ssd"}', "zone=a, disk = ssd"]
)
def test_labels_are_pairs_or_json(project: Path, text: str) -> None:
    assert _resolve(project, {"labels": text}).node() == {"labels": {"zone": "a", "disk": "ssd"}}


@pytest.mark.parametrize("content", ["", "{", "[]", '{"pid": 1}'])
def test_a_damaged_context_file_remembers_nothing(context: Path, content: str) -> None:
    context.write_text(content)
    assert node_address.last_started() is None
    with pytest.raises(NodeStartError, match="zray-node start"):
        node_address.resolve_address("auto")


def test_a_stale_context_file_reports_that_the_node_is_gone(context: Path, tmp_path: Path) -> None:
    context.write_text(json.dumps({"directory": str(tmp_path / "gone"), "pid": 1}))
    with pytest.raises(NodeStartError, match="is gone"):
        node_address.resolve_address("auto")


def test_addresses(tmp_path: Path) -> None:
    assert node_address.resolve_address(None) is None
    assert node_address.resolve_address("local") is None
    with pytest.raises(NodeStartError, match="there is no node"):
        node_address.resolve_address(str(tmp_path))
    held = node_directory.lock(str(tmp_path))
    tmp_path.chmod(0o777)
    with pytest.raises(NodeStartError, match="written to by others"):
        node_address.resolve_address(str(tmp_path))
    tmp_path.chmod(0o700)
    assert node_address.resolve_address(str(tmp_path)) == str(tmp_path)
    os.close(held)


# -- file encodings ------------------------------------------------------------------------------

_TEXT = 'num_cpus = 3  # Kerne\nnamespace = "grün"\n'


@pytest.mark.parametrize(
    "text", [_TEXT, "\ufeff" + _TEXT, _TEXT.replace("\n", "\r\n"), _TEXT.replace(" ", "\u00a0")]
)
@pytest.mark.parametrize("name", ["zray.toml", "pyproject.toml"])
def test_a_file_may_have_a_bom_crlf_or_non_breaking_spaces(
    project: Path, text: str, name: str
) -> None:
    if name == "pyproject.toml":
        mark = text[: text.startswith("\ufeff")]
        text = f"{mark}[tool.zray]\n{text.removeprefix(mark)}"
    (project / name).write_bytes(text.encode())
    assert _resolve(project).values == {"num_cpus": 3, "namespace": "grün"}


@pytest.mark.parametrize(
    ("data", "said"),
    [
        (_TEXT.encode("utf-16"), "save it as UTF-8"),
        (_TEXT.encode("latin-1"), "line 2 is not in UTF-8"),
        (f"[zray]\n{_TEXT}".encode(), r"remove the line \[zray\]"),
    ],
)
def test_a_file_with_a_wrong_encoding_or_header_is_rejected_with_the_cause(
    project: Path, data: bytes, said: str
) -> None:
    (project / "zray.toml").write_bytes(data)
    with pytest.raises(OptionError, match=said):
        _resolve(project)


def test_a_broken_pyproject_is_an_error(project: Path) -> None:
    (project / "pyproject.toml").write_text("[tool.zray]\nnum_cpus = 3,\n")
    with pytest.raises(OptionError, match="be read as TOML"):
        _resolve(project)


def test_whitespace_around_a_variable_is_ignored(project: Path) -> None:
    environ = {"ZRAY_NUM_CPUS": " 3\r", "ZRAY_ADDRESS": "local\r", "ZRAY_MEMORY": " "}
    assert _resolve(project, environ=environ).values == {"num_cpus": 3, "address": "local"}


@pytest.mark.reaches("launch.config._BYTES_MAX")
@pytest.mark.reaches("protocol.fields.LABELS_MAX")
def test_settings_that_other_nodes_could_not_decode_are_rejected(project: Path) -> None:
    with pytest.raises(OptionError, match="TiB or less"):
        _resolve(project, {"object_store_memory": 1 << 62})
    with pytest.raises(OptionError, match="at most 256 labels"):
        _resolve(project, {"labels": {f"label{number}": "" for number in range(257)}})


@pytest.mark.reaches("launch.config.LANES_MAX")
def test_the_settings_of_transfers_are_validated(project: Path) -> None:
    for lanes in (0, 33, "33"):
        with pytest.raises(OptionError, match=r"1 or more|32 or less"):
            _resolve(project, {"transfer_lanes": lanes})
    with pytest.raises(OptionError, match="only with encrypt_objects=false"):
        _resolve(project, {"head": True, "plain_port": 7000}).cluster()
    given = {"head": True, "plain_port": 7000, "encrypt_objects": "false", "transfer_lanes": "32"}
    expected = {"plain_port": 7000, "encrypt_objects": False, "transfer_lanes": 32}
    assert _resolve(project, given).cluster() == expected
