"""Tests which directory a remote driver's `durable=` means, and the record of that."""

import pytest

from zray.errors import DurabilityError
from zray.journal import durable_site
from zray.journal.durable_placement import Site, Survey, choose_actor_site, choose_site

OWN, A, B = (Site(host, f"id-{host}", "/runs", f"token-{host}") for host in ("laptop", "a", "b"))
SHARED, COPY = A._replace(token=OWN.token), B._replace(token=A.token)


def choose(sites, hosts="ba", **known):
    surveys = [
        Survey(host, f"id-{host}", "3.11", {each: True for each in sites if each.host == host})
        for host in hosts
    ]
    defaults = {"own": OWN, "own_has_state": False, "recorded": None, "silent": []}
    return choose_site("runs", surveys, **defaults | known)


def test_a_task_starts_an_actor_empty_only_if_no_machine_can_have_its_state():
    def for_task(sites, recorded):
        surveys = [Survey("a", "id-a", "3.11", sites)]
        return choose_actor_site("runs", surveys, own=OWN, recorded=recorded, silent=[])

    assert for_task({A: True}, None) == for_task({A: True}, OWN) == A
    assert for_task({A: False}, A) is None
    assert for_task({}, B._replace(token=OWN.token)) is None
    with pytest.raises(DurabilityError, match="its state is in b:/runs"):
        for_task({A: False}, B)


@pytest.mark.parametrize(
    ("sites", "known", "chosen"),
    [
        ([], {}, None),
        ([A], {}, A),
        ([SHARED, B], {}, SHARED),
        ([SHARED, B], {"recorded": B}, B),
        ([SHARED, B], {"recorded": B, "own_has_state": True}, SHARED),
        ([A, COPY], {"recorded": A, "silent": ["node c"]}, A),
        ([COPY], {"recorded": A, "hosts": "b"}, COPY),
        ([], {"recorded": A}, None),
    ],
)
def test_the_directory_with_the_state_is_chosen(sites, known, chosen):
    assert choose(sites, **known) == chosen


@pytest.mark.parametrize(
    ("sites", "known", "text"),
    [
        ([B], {"recorded": A, "hosts": "b"}, "its state is in a:/runs"),
        ([A], {"own_has_state": True}, "laptop:/runs, which no node can see"),
        ([], {"silent": ["node c"]}, "may be on node c"),
        ([A, B], {}, "different states"),
    ],
)
def test_state_that_is_out_of_reach_or_ambiguous_is_an_error(sites, known, text):
    with pytest.raises(DurabilityError, match=text):
        choose(sites, **known)


def test_a_record_of_format_1_opens_and_a_later_format_is_refused(tmp_path):
    stored = '{"format": 1, "host": "a", "machine_id": "id-a", "path": "/runs", "token": "token-a"}'
    (tmp_path / "zray.remote").write_text(stored)
    assert durable_site.read_site(str(tmp_path)) == A
    (tmp_path / "zray.remote").write_text(stored.replace("1", "2"))
    with pytest.raises(DurabilityError, match="format 2"):
        durable_site.read_site(str(tmp_path))
