"""Tasks that get refs inside of their arguments, made a moment before."""

import pytest

import zray
from tests.waiting import wait_until

pytestmark = pytest.mark.usefixtures("node")


@zray.remote
def make(value):
    return value() if callable(value) else value


def test_one_runs_although_its_ref_is_of_a_task_that_waits_for_it(tmp_path):
    sign = tmp_path / "sign"

    def after_sign():
        wait_until(sign.exists)
        return "made"

    @zray.remote
    def touch(refs):
        sign.touch()
        return zray.get(refs)

    assert zray.get(touch.remote([make.remote(after_sign)]), timeout=30) == ["made"]


def test_one_whose_ref_is_an_error_runs_and_may_catch_it():
    @zray.remote
    def catch(refs):
        try:
            return zray.get(refs)
        except ZeroDivisionError:
            return "caught"

    assert zray.get(catch.remote([make.remote(lambda: 1 / 0)]), timeout=30) == "caught"
