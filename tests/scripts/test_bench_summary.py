"""Tests the benchmark summary: its rows, its budget checks, and its update of the README."""

from typing import Any

import pytest

from scripts.bench import applications, postgres_server, report, run, scaling, summary, variations
from scripts.bench.bench_node import Bench
from scripts.bench.curve import Curve, Result
from tests.house.sources import ROOT


def answer(question: str, curve: str, *rows: dict[str, Any]) -> Result:
    return Result(question, question, "", [Curve(curve, curve, rows=list(rows))], 1.0)


def call(what: str, **cells: Any) -> dict[str, Any]:
    return {"what": what, "p50 µs": None, "per s": None, **cells}


def test_a_variation_that_exceeds_its_alarm_by_half_fails_the_run() -> None:
    found = answer(
        "variations",
        "one-driver",
        {"what": "held", "µs": 29.0, "alarm µs": 20.0},
        {"what": "missed", "µs": 31.0, "alarm µs": 20.0},
    )
    assert variations.missed(found.curves) == "missed: 31 µs, and the alarm is 20"


CALLS = answer(
    "calls",
    "one-driver",
    call("actor call, synchronous", **{"p50 µs": 80.0, "ratio": 1.6}),
    call("task, synchronous", **{"p50 µs": 300.0, "ratio": 3.1}),
    call("tasks, asynchronous", **{"per s": 120_000.0, "ratio": 0.25}),
    call("actor calls, asynchronous", **{"per s": 50_000.0, "ratio": 0.1}),
)
PAYLOAD = answer(
    "payload",
    "us",
    {"bytes": 0, "put µs": 9.0, "get µs": 2.0},
    {"bytes": 1 << 20, "put µs": 151.0, "get µs": 29.0},
    {"bytes": 1 << 30, "put µs": 9e5, "get µs": 8.0},
)


def cells(*answers: Result) -> dict[str, list[str]]:
    """Return the table's rows by their first cell."""
    lines = summary.table(answers).splitlines()[2:]
    rows = [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]
    return {row[0]: row[1:] for row in rows}


def test_a_latency_ratio_has_an_upper_limit_and_a_throughput_ratio_a_lower_one():
    rows = cells(CALLS)
    assert rows["actor call, synchronous"] == [
        *("80.0 µs, 1.60 ×", "≤ 1.6 × a raw ZeroMQ round trip", "yes")
    ]
    assert rows["task, synchronous"][2] == "**no**"
    assert rows["tasks, asynchronous"] == [
        *("120,000 per s, 0.25 ×", "≥ 0.25 × a bare pipeline of batches", "yes")
    ]
    assert rows["actor calls, asynchronous"][2] == "**no**"


def test_an_absolute_budget_is_checked_against_the_worst_value():
    rows = cells(PAYLOAD)
    assert rows["put of 1 MiB"] == ["151 µs", "≤ 150 µs", "**no**"]
    assert rows["get of an array of any size"] == ["29.0 µs", "≤ 30.0 µs", "yes"]


def test_an_unmeasured_target_has_no_row():
    assert set(cells(PAYLOAD)) == {"put of 1 MiB", "get of an array of any size"}
    assert summary.table([]) == ""
    failed = Result("calls", "Calls", "", [], 1.0, "it hung")
    assert summary.table([failed]) == ""


def test_the_readme_needs_the_figures_of_ray_and_postgres():
    row = {"operation": "a call, µs", "zray": 80.0}
    with pytest.raises(LookupError, match="RAY_PYTHON"):
        summary.headlines([answer("beside_ray", "", row)])
    both = answer("beside_ray", "", {**row, "Ray": 400.0, "speedup": 5.0})
    cluster = answer("efficiency", "", {"zray": 0.8, "Ray": 0.4})
    bulk = answer("bulk", "", {"zray": 0.5, "zray, plain": 2.0, "Ray": 1.0, "Ray, TLS": 0.25})
    with pytest.raises(LookupError, match="has not measured PostgreSQL"):
        summary.headlines([both, bulk, cluster, answer("beside_postgres", "", {"zray": 400})])
    rates = [
        {"request": request, "zray": rate, "PostgreSQL": 100, "ratio": rate / 100}
        for request, rate in (("transfer between two", 30), ("write one of 1,000", 300))
    ]
    table = summary.headlines([CALLS, both, bulk, cluster, answer("beside_postgres", "", *rates)])
    assert "1,000 keys or rows, per s | 300 | PostgreSQL: 100 | 3.00 |" in table
    assert "two of 30,000 keys or rows, per s | 30 | PostgreSQL: 100 | 0.30 |" in table
    assert "only zray encrypts, ms | 1,074 | 537 | 0.50 |" in table
    assert "(Ray with TLS), ms | 1,074 | 2,147 | 2.00 |" in table
    assert "| a call, µs | 80.0 | 400 | 5.00 |" in table.splitlines()
    assert "over the ideal | 1.25 | 2.50 | 2.00 |" in table


def test_a_missing_postgres_server_is_named_with_advice(monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(postgres_server, "_DEBIAN", tmp_path)
    assert "apt-get install postgresql" in postgres_server.what_is_missing()


def test_a_table_that_measures_a_call_again_shows_only_its_ratios():
    row = {"what": "call", "p50 µs": 234, "per s": 3812, "ratio": 1.63}
    assert "| call | 1.63 |" in report.tables(answer("calls", "", row))
    assert "| call | 234 | 3,812 | 1.63 |" in report.tables(answer("gcs", "", row))


def test_an_update_replaces_one_section_or_appends_it():
    first, last = "# Page\n\n## A\n\na\n", "\n## C\n\nc\n"
    old, new = "\n## B\n\n### Table\n\nold\n", "\n## B\n\nabout\n\nsource\n"
    update = Result("b", "B", "about", [], 1.0), "source", None, ROOT
    assert report.with_section(first + old + last, *update) == first + new + last
    assert report.with_section(first, *update) == first + new


def test_the_scaling_model_predicts_the_lowest_limit():
    idle = scaling.Usage(driver=0, head_loop=0.5, head_io=0, gcs=0, total=1)
    cost = scaling.Usage(driver=0.0015, head_loop=0.001, head_io=0, gcs=0, total=0.01)
    large = scaling.Run(nodes=32, task_ms=20, per_s=0, idle=idle, per_task=cost)
    assert scaling.predict(large, cost, cores=2) == (100, "machine")
    assert scaling.predict(large, cost, cores=64) == (500, "loop")
    assert scaling.predict(large._replace(nodes=2), cost, cores=64) == (200, "workers")


def test_a_page_is_rewritten_only_between_its_markers():
    page = f"before\n{summary.BEGIN}\nold\n{summary.END}\nbehind\n"
    assert summary.rewritten(page, "new") == page.replace("old", "new")


@pytest.mark.parametrize("page", ["no marks", summary.BEGIN, f"{summary.END} {summary.BEGIN}"])
def test_a_page_without_markers_is_rejected(page):
    with pytest.raises(ValueError, match="numbers"):
        summary.rewritten(page, "new")


def test_the_readme_has_the_markers():
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    assert summary.rewritten(text, "new") != text


def test_every_budget_belongs_to_a_benchmark_and_every_benchmark_has_help_text(capsys):
    assert {target.benchmark for target in summary.TARGETS} <= set(run.BENCHMARKS)
    with pytest.raises(SystemExit):
        run.parsed(["--help"])
    told = capsys.readouterr().out.splitlines()
    for name in run.BENCHMARKS:
        (line,) = [line for line in told if line.startswith(f"  {name} ")]
        assert len(line.split()) > 5, line


def test_the_readme_option_requires_all_headline_benchmarks(capsys):
    with pytest.raises(SystemExit):
        run.parsed(["--readme", "calls"])
    assert "beside_ray" in capsys.readouterr().err
    assert run.parsed(["--readme", *summary.HEADLINES]).readme
    assert run.parsed(["--readme"]).readme


@pytest.mark.parametrize("python", ["", "/no/such/python", "false"])
def test_the_applications_are_skipped_with_advice_without_ray(python, monkeypatch, tmp_path):
    monkeypatch.setenv("RAY_PYTHON", python)
    [curve] = applications.measure(Bench(tmp_path, quick=True))
    [row] = curve.rows
    assert row["skipped"].startswith("Install " if python == "false" else "Set RAY_PYTHON ")
