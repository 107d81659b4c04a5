"""Tests the decisions about templates, without processes."""

import pytest

from zray.actors.process.template_table import (
    OPTIONAL_WAIT_S,
    TEMPLATES_MAX,
    Fork,
    ForkRequest,
    Start,
    Stop,
    TemplateTable,
)
from zray.protocol.ids import JOB_VARIABLE
from zray.protocol.runtime_env import PRELOAD_OPTIONAL_VARIABLE, merge_runtime_env


def request(name: bytes, **variables: str) -> ForkRequest:
    env = merge_runtime_env({JOB_VARIABLE: "job", **variables}, {"preload": ["torch"]})
    return ForkRequest(name, env, 0, (0, 0))


def taken(table: TemplateTable) -> list:
    commands, table.commands = table.commands, []
    return commands


def test_only_a_worker_that_may_not_need_the_modules_stops_waiting():
    table, needs = TemplateTable(), request(b"a")
    optional = request(b"b", **{PRELOAD_OPTIONAL_VARIABLE: "1"})
    table.request(needs, 0.0)
    table.request(optional, 0.0)
    ((template,),) = taken(table)
    assert table.tick(0.0) == OPTIONAL_WAIT_S
    assert table.tick(1000.0) is None
    assert taken(table) == [Fork(optional)]
    table.ready(template)
    assert taken(table) == [Fork(needs, template)]


def test_the_requests_of_a_dead_template_go_to_its_successor():
    table, first, second = TemplateTable(), request(b"a"), request(b"b")
    table.request(first, 0.0)
    table.request(second, 0.0)
    ((template,),) = taken(table)
    table.ready(template)
    taken(table)
    assert table.died(template) == first
    stop, start = taken(table)
    assert (type(stop), type(start)) == (Stop, Start)
    table.ready(start.template)
    assert taken(table) == [Fork(second, start.template)]


def test_an_ended_job_leaves_no_request_waiting():
    table, waiting = TemplateTable(), request(b"a")
    table.request(waiting, 0.0)
    taken(table)
    table.job_ended("another")
    assert not taken(table)
    table.job_ended("job")
    assert [type(each) for each in taken(table)] == [Fork, Stop]


@pytest.mark.reaches("actors.process.template_table.TEMPLATES_MAX")
def test_a_job_keeps_a_limited_number_of_idle_templates():
    table = TemplateTable()
    table.request(request(b"a", SEED="busy"), 0.0)
    for rank in range(TEMPLATES_MAX + 2):
        table.prepare(request(b"", SEED=str(rank)).variables)
    stopped = [each.template.variables["SEED"] for each in taken(table) if type(each) is Stop]
    assert stopped == ["0", "1"]


def test_ranks_share_a_template_until_its_import_uses_the_rank():
    table = TemplateTable()
    ranks = [request(b"%d" % rank, RANK=str(rank), WORLD_SIZE="3") for rank in range(3)]
    for each in ranks:
        table.request(each, 0.0)
    ((first,),) = taken(table)
    table.uses_variable(first, "WORLD_SIZE")
    assert not taken(table)
    table.uses_variable(first, "RANK")
    templates = [first, *(start.template for start in taken(table))]
    for template in templates:
        table.ready(template)
    assert taken(table) == [Fork(*pair) for pair in zip(ranks, templates, strict=True)]
    table.request(request(b"no rank"), 0.0)
    assert [type(each) for each in taken(table)] == [Start]
