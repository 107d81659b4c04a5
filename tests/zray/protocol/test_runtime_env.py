"""Tests the encoding of a runtime_env in a process's environment variables."""

import math

import pytest

from zray.protocol.runtime_env import (
    ENVIRONMENT_VARIABLE,
    merge_runtime_env,
    parts_of,
    setup_timeout_s,
)


def test_variables_are_merged_and_other_parts_are_replaced():
    first = merge_runtime_env({"A": "1"}, {"env_vars": {"B": "2"}, "pip": {"packages": ["x"]}})
    second = merge_runtime_env(first, {"env_vars": {"A": "3"}, "working_dir": "files:ab:cd"})
    assert {name: second[name] for name in "AB"} == {"A": "3", "B": "2"}
    assert parts_of(second) == {"pip": {"packages": ["x"]}, "working_dir": "files:ab:cd"}
    third = merge_runtime_env(second, {"uv": {"packages": ["y"]}})
    assert parts_of(third) == {"uv": {"packages": ["y"]}, "working_dir": "files:ab:cd"}


def test_plain_variables_need_no_extra_encoding():
    assert merge_runtime_env({"A": "1"}, {"env_vars": {"B": "2"}}) == {"A": "1", "B": "2"}
    assert parts_of({"A": "1"}) == {}


@pytest.mark.parametrize(
    ("parts", "seconds"),
    [
        ({"working_dir": "files:ab:cd"}, 0),
        ({"pip": {"packages": ["x"]}}, 600),
        ({"pip": {"packages": ["x"]}, "config": {"setup_timeout_seconds": 7}}, 7),
        ({"pip": {"packages": ["x"]}, "config": {"setup_timeout_seconds": -1}}, math.inf),
    ],
)
def test_packages_extend_the_setup_timeout(parts, seconds):
    assert setup_timeout_s(merge_runtime_env({}, parts)) == seconds


@pytest.mark.parametrize("text", ["", "{", "7", "null", '["pip"]', '{"pip": 1, "config": 2}'])
def test_malformed_text_does_not_crash_the_node(text):
    assert setup_timeout_s({ENVIRONMENT_VARIABLE: text}) == 0
