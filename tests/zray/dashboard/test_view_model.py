"""Tests the dashboard's view model with made-up replies from a node."""

import json

import pytest

from zray.dashboard.actor_queries import list_actors, merge
from zray.dashboard.poller import ERRORS_MAX, ROWS_MAX
from zray.dashboard.spans import RETENTION_S, Spans
from zray.dashboard.view_model import FUNCTIONS_MAX, ViewModel
from zray.errors import OptionError

NODE, WORKER = "aa00000000000000", "aa00000000000001"


def rows(*found, is_cut=False):
    return {"rows": list(found), "is_truncated": is_cut}


def node(identity=NODE, **more):
    return {
        **{"node_id": identity, "node_name": "box", "state": "ALIVE", "state_message": ""},
        **{"resources_total": {"CPU": 4.0}, "resources_available": {"CPU": 1.0}},
        **{"cpu_busy_s": 10.0, "cpu_count": 4, "memory_used_bytes": 1, "memory_total_bytes": 4},
        **more,
    }


def function(name, ran, failed=0, busy_s=1.0):
    return {"name": name, "type": "NORMAL_TASK", "ran": ran, "failed": failed, "busy_s": busy_s}


def ran(at, took=0.5, **more):
    fields = {"worker": WORKER, "function": "f", "started_at": at, "duration_s": took, "count": 1}
    return {"kind": "task_executed", "time": at, "fields": {**fields, "failed": False, **more}}


@pytest.fixture
def found():
    store = {"used_bytes": 5, "capacity_bytes": 9}
    status = {
        "nodes": [node()],
        "devices": [],
        "status_of": {NODE: {"store": store}},
        "problems": [],
    }
    return {
        "status": status,
        "events": {"by_node": {NODE: []}, "left_out": 0},
        "functions": rows(),
        "errors": rows(),
        "error_counts": [],
        "live": {"counts": [], "oldest": []},
        "running": rows(),
        "workers": {**rows(), "count": 0},
        "actors": rows(),
        "actor_counts": [],
        "objects": rows(),
        "jobs": [],
        "shards": {"rows": [], "missing": {}},
        "groups": {"rows": [], "is_truncated": False},
    }


def test_a_function_row_has_done_running_and_waiting_counts(found):
    found["functions"] = rows(function("f", 10, 2, 5.0))
    found["live"] = {
        "counts": [
            [["f", "NORMAL_TASK", "RUNNING"], 1],
            [["f", "NORMAL_TASK", "PENDING_NODE_ASSIGNMENT"], 6],
            [["g", "NORMAL_TASK", "PENDING_ARGS_AVAIL"], 1],
        ],
        "oldest": [[1000, "1"], [2000, "2"], [None, "3"]],
    }
    sections, _spans = ViewModel().sections(found, 10.0)
    first, second = sections["functions"]["rows"]
    assert first == {
        **{"name": "f", "done": 10, "running": 1, "waiting": 6, "failed": 2, "busy_s": 5.0}
    }
    assert (second["name"], second["waiting"]) == ("g", 1)


def test_rates_and_utilization_come_from_two_polls(found):
    picture = ViewModel()
    found["functions"] = rows(function("f", 100))
    sections, _spans = picture.sections(found, 10.0)
    assert picture.history[-1]["rate"] is None
    assert sections["nodes"]["rows"][0]["cpu"] is None
    found["functions"] = rows(function("f", 300))
    found["status"]["nodes"] = [node(cpu_busy_s=14.0)]
    sections, _spans = picture.sections(found, 12.0)
    assert picture.history[-1]["rate"] == 100.0
    assert sections["nodes"]["rows"][0]["cpu"] == 0.5, "4 s of 2 s on 4 CPUs"
    assert (picture.history[-1]["cpus"], picture.history[-1]["memory"]) == (3.0, 5)


def test_a_long_wait_is_queried_and_shown_with_its_reason(found):
    picture = ViewModel()
    found["live"] = {
        "counts": [[["f", "NORMAL_TASK", "PENDING_NODE_ASSIGNMENT"], 3]],
        "oldest": [[5000, "id of f"]],
    }
    assert picture.tasks_to_explain(found, 6.0) == [], "one second is below the threshold"
    assert picture.tasks_to_explain(found, 9.0) == [("f", "id of f")]
    text = "queued at node aa: it needs 1 license"
    step = {"depth": 0, "id": "", "state": "PENDING", "kind": "task", "name": "f", "text": text}
    picture.on_explained("f", [step], 9.0)
    assert picture.tasks_to_explain(found, 10.0) == [], "the task is not queried in every poll"
    (row,) = picture.sections(found, 10.0)[0]["waiting"]
    assert (row["name"], row["count"], row["since"]) == ("f", 3, 5.0)
    assert row["because"] == "it needs 1 license"
    assert row["steps"] == [{"depth": 0, "what": "task f PENDING", "text": text}]


def test_errors_of_the_last_minute_are_counted_and_older_ones_are_not(found):
    picture = ViewModel()
    error, group = {"count": 5, "last_time_ms": 1_000}, ["RAISED", "f", "ValueError"]
    found |= {"errors": rows(error), "error_counts": [[group, 5]]}
    picture.sections(found, 200.0)
    assert picture.history[-1]["errors"] == 0
    found |= {"errors": rows({"count": 9, "last_time_ms": 256_000}), "error_counts": [[group, 9]]}
    picture.sections(found, 256.0)
    assert picture.history[-1]["errors"] == 4
    # A frequent kind of error that was not among the newest rows until now.
    found["errors"] = rows({"count": 900, "last_time_ms": 257_000}, is_cut=True)
    found["error_counts"] = [[group, 10]]
    picture.sections(found, 257.0)
    assert picture.history[-1]["errors"] == 5


def test_counts_from_before_a_pause_do_not_enter_the_last_minute(found):
    picture = ViewModel()
    waits = [["f", "NORMAL_TASK", "PENDING_ARGS_AVAIL"], 1]
    found["live"] = {"counts": [waits], "oldest": [[None, "1"]]}
    found["functions"] = rows(function("f", 10))
    picture.sections(found, 1000.0)
    found |= {"functions": rows(function("f", 9000)), "error_counts": [[["RAISED", "f", "E"], 7]]}
    assert picture.tasks_to_explain(found, 5000.0) == [], "another task is waiting by now"
    picture.sections(found, 5000.0)
    (last,) = picture.history
    assert (last["rate"], last["errors"]) == (None, 0)


def test_spans_are_corrected_for_clock_skew_and_old_ones_expire():
    spans = Spans()
    new = spans.add_events({NODE: [ran(103.0)], "bb": [ran(100.0, failed=True)]}, {NODE: 4.0})
    assert [(span[2], span[5]) for span in new] == [(99.0, 0), (100.0, 1)]
    assert (
        spans.add_events({NODE: [{"kind": "task_executed", "time": 1.0, "fields": {}}]}, {}) == []
    )
    spans.expire(99.6 + RETENTION_S)
    assert len(spans.recent) == 1


def test_the_message_for_a_huge_cluster_is_under_a_mebibyte_with_exact_counts(found):
    found["status"]["nodes"] = [node(f"{number:016x}") for number in range(1000)]
    found["status"]["status_of"] = {}
    found["functions"] = rows(*(function("f" * 100 + str(n), n) for n in range(5000)))
    found["actor_counts"] = [[["Actor", "ALIVE"], 99_000], [["Other", "ALIVE"], 1_000]]
    actor = dict.fromkeys(("actor_id", "class_name", "name", "worker_id"), "x" * 32)
    actor |= {"state": "ALIVE", "pid": 1, "num_restarts": 0}
    found["actors"] = rows(*[actor] * ROWS_MAX, is_cut=True)
    error = {"count": 1, "last_time_ms": 1, "traceback": "t" * 4096, "message": "m" * 1000}
    found["errors"] = rows(*[error] * ERRORS_MAX, is_cut=True)
    worker = dict.fromkeys(("worker_id", "node_id", "state", "runs"), "x" * 16)
    worker |= {"pid": 1, "cpu_s": 1.0, "memory_bytes": 1}
    found["workers"] = {**rows(*[worker] * ROWS_MAX, is_cut=True), "count": 4000}
    found["events"]["by_node"] = {NODE: [ran(9.0)] * 2000}
    sections, spans = ViewModel().sections(found, 10.0)
    assert sections["functions"]["count"] == 5000
    assert len(sections["functions"]["rows"]) == FUNCTIONS_MAX
    assert sections["actors"]["states"] == {"ALIVE": 100_000}
    assert sections["nodes"]["count"] == 1000
    assert sections["workers"]["count"] == 4000
    assert len(json.dumps([sections, spans])) < 1 << 20


def test_the_cpus_of_a_dead_node_are_not_in_use(found):
    found["status"]["nodes"].append(node("bb", state="DEAD", resources_available={}))
    picture = ViewModel()
    picture.sections(found, 10.0)
    assert (picture.history[0]["cpus"], picture.history[0]["cpus_total"]) == (3, 4)


@pytest.mark.reaches("dashboard.view_model.FUNCTIONS_MAX", 1)
@pytest.mark.reaches("dashboard.view_model.CLASSES_MAX", 1)
@pytest.mark.reaches("dashboard.view_model.SHARDS_MAX", 1)
@pytest.mark.reaches("dashboard.view_model.USES_MAX", 1)
@pytest.mark.reaches("dashboard.view_model.JOBS_MAX", 1)
def test_each_cut_table_counts_its_other_rows(found):
    found["functions"] = rows(function("f", 2), function("g", 1))
    found["actor_counts"] = [[[name, "ALIVE"], 1] for name in "AB"]
    found["shards"]["rows"] = [{"keys": 1, "active_keys": 0, "timers": 0}] * 2
    found["status"]["status_of"][NODE]["uses"] = [{"name": name} for name in "fgh"]
    found["jobs"] = ["newest", "older"]
    sections, _spans = ViewModel().sections(found, 10.0)
    for name in "functions", "shards":
        assert (len(sections[name]["rows"]), sections[name]["count"]) == (1, 2)
    assert (len(sections["actors"]["classes"]), sections["actors"]["class_count"]) == (1, 2)
    assert (sections["uses"], sections["jobs"]) == ([{"name": "f"}], ["newest"])
    assert sections["omitted"] == {"uses": 2, "waiting": 0, "jobs": 1}


@pytest.mark.reaches("dashboard.view_model.WAITING_MAX", 2)
@pytest.mark.reaches("dashboard.view_model._EXPLAINS_PER_ROUND", 1)
def test_the_longest_waits_are_explained_in_turn_and_the_others_are_counted(found):
    picture = ViewModel()
    found["live"] = {
        "counts": [[[name, "NORMAL_TASK", "PENDING_ARGS_AVAIL"], 1] for name in "fgh"],
        "oldest": [[1000, "1"], [2000, "2"], [3000, "3"]],
    }
    for name, task_id in ("f", "1"), ("g", "2"):
        assert picture.tasks_to_explain(found, 10.0) == [(name, task_id)]
        picture.on_explained(name, [], 10.0)
    assert picture.sections(found, 10.0)[0]["omitted"]["waiting"] == 1


@pytest.mark.reaches("dashboard.view_model.HISTORY_LEN", 2)
@pytest.mark.reaches("dashboard.view_model._HISTORY_S")
@pytest.mark.reaches("dashboard.spans.SPANS_MAX", 2)
@pytest.mark.reaches("dashboard.spans.RETENTION_S")
def test_the_history_and_the_spans_keep_the_newest_entries(found):
    picture = ViewModel()

    def times_after(*rounds):
        for now in rounds:
            found["events"]["by_node"][NODE] = [ran(now)]
            picture.sections(found, now)
        return [each["at"] for each in picture.history], [each[2] for each in picture.spans.recent]

    assert times_after(1, 2, 3) == ([2, 3], [2, 3])
    assert times_after(200) == ([200], [200])


@pytest.mark.reaches("dashboard.actor_queries._SHOWN_MAX", 1)
@pytest.mark.reaches("dashboard.actor_queries._LOG_LINES_MAX", 1)
def test_the_view_of_an_actor_has_the_first_rows_and_the_totals():
    reply = {"queued": {"a": 1, "b": 2}, "unsent": {}, "log": [[2, "new"], [1, "old"]]}
    view = merge([reply | {"timers": [], "running": [], "running_count": 0, "calls": []}])
    assert (view["queued"], view["mailbox"], view["log"]) == ([("b", 2)], 3, [[2, "new"]])


@pytest.mark.reaches("dashboard.actor_queries._TEXT_LEN_MAX")
def test_a_long_search_is_rejected_instead_of_shortened(tmp_path):
    with pytest.raises(OptionError, match="at most 200 characters"):
        list_actors(str(tmp_path), {"search": "x" * 201})
