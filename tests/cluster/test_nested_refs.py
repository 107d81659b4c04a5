"""Tests tasks whose arguments contain nested refs that were just created."""

import pytest

import zray
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("node")


@zray.remote
def make(value):
    return value() if callable(value) else value


def test_a_task_runs_even_if_its_nested_ref_waits_for_it(tmp_path):
    sign = tmp_path / "sign"

    def after_sign():
        wait_until(sign.exists)
        return "made"

    @zray.remote
    def touch(refs):
        sign.touch()
        return zray.get(refs)

    assert zray.get(touch.remote([make.remote(after_sign)]), timeout=30) == ["made"]


def test_a_task_runs_and_can_catch_the_error_of_a_nested_ref():
    @zray.remote
    def catch(refs):
        try:
            return zray.get(refs)
        except ZeroDivisionError:
            return "caught"

    assert zray.get(catch.remote([make.remote(lambda: 1 / 0)]), timeout=30) == "caught"
