"""Tests the printing of unhandled errors: once per kind, with a count."""

import pytest

from zray import errors
from zray.client.unhandled_errors import UnhandledErrorLog
from zray.protocol import outcome
from zray.serialization.exceptions import encode_exception


def raised(error: BaseException, where: str = "work") -> bytes:
    try:
        raise error
    except BaseException as caught:
        return outcome.error(encode_exception(caught, where=where, pid=7, node_id="ab" * 8))


def left(*found: bytes, was_raised: bool = False) -> list[tuple[str, bytes, bool]]:
    return [("1d", each, was_raised) for each in found]


def test_similar_errors_are_printed_once_and_counted(capsys):
    told = UnhandledErrorLog()
    told.log(left(*(raised(ValueError(f"number {n}")) for n in range(42))), 0.0)
    err = capsys.readouterr().err
    assert err.count("raised ValueError: number 0") == 1
    assert "Traceback" in err
    assert err.endswith("zray: … and 41 more like it\n")
    told.print_repeats()
    assert capsys.readouterr().err == ""


def test_another_type_or_function_is_another_kind(capsys):
    told = UnhandledErrorLog()
    told.log(left(raised(ValueError()), raised(KeyError()), raised(ValueError(), "play")), 0.0)
    assert capsys.readouterr().err.count("unhandled error") == 3


def test_later_repeats_are_summarized_periodically_and_at_exit(capsys):
    told = UnhandledErrorLog()
    one = raised(ValueError("again"))
    told.log(left(one), 0.0)
    told.log(left(one), 1.0)
    capsys.readouterr()
    told.log(left(one), 2.0)
    assert capsys.readouterr().err == ""
    told.log(left(one), 11.0)
    headline = "work (pid 7, node abababab) raised ValueError: again"
    assert capsys.readouterr().err == f"zray: … and 3 more like it: {headline}\n"
    told.log(left(one), 12.0)
    told.print_repeats()
    assert capsys.readouterr().err == f"zray: … and 1 more like it: {headline}\n"


def test_an_actor_death_is_printed_once_unless_a_call_has_raised_it(capsys):
    told = UnhandledErrorLog()
    died = raised(errors.ActorDiedError("its worker died"))
    told.log(left(died, was_raised=True), 0.0)
    assert capsys.readouterr().err == ""
    told.log(left(died, died), 0.0)
    told.print_repeats()
    assert capsys.readouterr().err == (
        "zray: unhandled error: 1d: its worker died\nzray: … and 1 more like it\n"
    )


@pytest.mark.parametrize(
    "error",
    [
        errors.TaskCancelledError("task f was cancelled"),
        errors.ActorDiedError("actor A is dead: …", actor_id="1d", reason="zray.kill() ended it"),
        errors.ActorPlacementGroupRemovedError("its placement group was removed", actor_id="1d"),
    ],
)
def test_intentional_errors_are_not_printed(capsys, error):
    told = UnhandledErrorLog()
    told.log(left(raised(error)), 0.0)
    told.print_repeats()
    assert capsys.readouterr().err == ""


def test_a_call_to_a_killed_actor_is_printed_and_counted_for_the_node(capsys):
    told, sent = UnhandledErrorLog(), []
    told.report = sent.append
    died = errors.ActorDiedError("actor A is dead", actor_id="aa", reason="zray.kill() ended it")
    told.log(left(*[raised(died)] * 3), 0.0)
    assert capsys.readouterr().err.endswith("actor A is dead\nzray: … and 2 more like it\n")
    ((row,),) = [each.errors for each in sent]
    assert row[1:6] == ("ActorDiedError", "aa", "actor A is dead", "", 3)


def test_the_node_gets_the_text_if_this_process_prints_none(capsys):
    told, sent = UnhandledErrorLog(), []
    told.report, told.is_enabled = sent.append, False
    told.log(left(raised(ValueError("hidden"))), 0.0)
    assert capsys.readouterr().err == ""
    assert "raised ValueError: hidden" in sent[0].lines[0]


def test_the_exception_is_not_unpickled_for_printing(capsys):
    class Loud(Exception):
        def __setstate__(self, state):
            print("it was unpickled")

    found = raised(Loud("here"))
    capsys.readouterr()
    UnhandledErrorLog().log(left(found), 0.0)
    out, err = capsys.readouterr()
    assert out == ""
    assert "raised Loud: here" in err


def test_a_garbled_error_is_reported_as_garbled(capsys):
    UnhandledErrorLog().log(left(b"\2garbage"), 0.0)
    assert "arrived garbled" in capsys.readouterr().err


@pytest.mark.reaches("client.unhandled_errors._KINDS_MAX", 1)
def test_the_repeats_of_a_kind_are_printed_before_it_is_forgotten() -> None:
    log, lines = UnhandledErrorLog(), []
    log.write = lines.extend
    first, second = raised(ValueError("first")), raised(KeyError("second"))
    for error in (first, first, first, second):
        log.log(left(error), 0.0)
    assert len(lines) == 3
    assert "and 2 more like it" in lines[1]
    assert "second" in lines[2]
