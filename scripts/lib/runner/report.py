"""The summary of a run, the time of each test, and the failures for `--last-failed`."""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from scripts.lib.runner.plan import Case, Part, Stage
from scripts.lib.runner.process import PartProcess
from scripts.lib.runner.schedule import Result

_LAST_FAILED = Path(".pytest_cache/v/cache/lastfailed")
_TIMES = Path("build/test-times.txt")


def clock(seconds: float) -> str:
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def total(results: Mapping[Case, Result]) -> str:
    """Count the outcomes. A flaky test counts as passed."""
    counts = Counter(result.outcome for result in results.values())
    counts["passed"] += counts["flaky"]
    return ", ".join(f"{counts[each]} {each}" for each in ("passed", "failed", "skipped"))


def costs(ended: Sequence[PartProcess]) -> Iterator[str]:
    """Yield a table of the time and the node starts of each directory."""
    by_folder: dict[str, list[PartProcess]] = {}
    for process in ended:
        by_folder.setdefault(process.part.cases[0].folder, []).append(process)
    yield f"{'':18}{'seconds':>8}{'CPU':>6}{'nodes':>7}"
    for folder, processes in [*sorted(by_folder.items()), ("total", ended)]:
        wall_s = sum(each.wall_s for each in processes)
        cpu_s = sum(each.cpu_s for each in processes)
        starts = sum(result.node_starts for each in processes for result in each.results.values())
        yield f"{folder:18}{wall_s:8.0f}{cpu_s:6.0f}{starts:7}"


def failures(results: Mapping[Case, Result]) -> Iterator[str]:
    """Yield the first failure of each flaky or failed test, and then their names again."""
    names, shown = [], set()
    for outcome in ("flaky", "failed"):
        for case, result in results.items():
            if result.outcome == outcome:
                names.append(f"{outcome.upper()} {case}")
                if result.failure not in shown:  # A crash or a fixture fails many tests alike.
                    shown.add(result.failure)
                    yield f"\n── {names[-1]}\n{result.failure}\n"
    yield from names


def reach(parts: Iterable[Part], results: Mapping[Case, Result]) -> Iterator[str]:
    """Yield how many tests each stage of CI has reached, and how many were left out."""
    planned, reached = Counter[Stage](), Counter[Stage]()
    for part in parts:
        planned[part.stage] += len(part.cases)
        ended = (results[case] for case in part.cases if case in results)
        reached[part.stage] += sum(result.outcome != "left out" for result in ended)
    for stage in Stage:
        yield f"{stage.value:18}{reached[stage]:6} of {planned[stage]}"
    left_out, share = planned.total() - reached.total(), reached.total() / planned.total()
    yield f"{left_out} of {planned.total()} tests were left out; the run reached {share:.1%}."


def write_files(results: Mapping[Case, Result]) -> None:
    """Write the times, and update the list that pytest's --last-failed reads."""
    ran = {case: result for case, result in results.items() if result.outcome != "left out"}
    slowest = sorted(ran, key=lambda case: -ran[case].seconds)
    _write(_TIMES, "".join(f"{ran[case].seconds:7.2f} {case}\n" for case in slowest))
    failed = set(json.loads(_LAST_FAILED.read_text())) if _LAST_FAILED.exists() else set()
    failed -= {case.name for case in ran}
    failed |= {case.name for case in ran if ran[case].outcome == "failed" and not case.is_command}
    _write(_LAST_FAILED, json.dumps(dict.fromkeys(sorted(failed), True), indent=2))


def _write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, encoding="utf-8")
