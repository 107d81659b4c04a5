"""Runs one tier of the tests of the working directory.

Ctrl-C, SIGTERM and SIGHUP interrupt all parts, and the runner waits for them to clean up.
"""

import argparse
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path

from scripts.lib.platforms import PLATFORMS
from scripts.lib.runner import checkout, plan, report
from scripts.lib.runner.process import PartProcess, RunnerError, collect, has_namespaces
from scripts.lib.runner.progress import PATHS, Progress
from scripts.lib.runner.schedule import CANNOT_START, GRACE_S, INTERRUPTED, Schedule, certain

_CI_MINUTES = 30
_CLEANUP_S = 90
"""The end of CI's time, in which interrupted parts stop their nodes and the last retries run."""
_FLAKES_MAX = 3
_POLL_S = 0.2
_PROGRESS_S = 30


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser()
    parser.set_defaults(spent_s=0)
    tiers = parser.add_subparsers(dest="tier", required=True)
    for name in ("fast", "slow", "introspection", "long", "all"):
        tiers.add_parser(name)
    ci = tiers.add_parser("ci", prog=".ci/run")
    ci.add_argument("--minutes", type=float, default=_CI_MINUTES, help="the time limit of the run")
    ci.add_argument("--base", metavar="COMMIT", help="the commit before the changes")
    ci.add_argument("--spent-s", type=float, default=0, help="the time of the installation")
    return parser.parse_args()


def parts_of(given: argparse.Namespace, folder: Path) -> list[plan.Part]:
    platforms = [platform.name for platform in PLATFORMS]
    if given.tier == "ci":
        from tests.mutants.faults import FAULTS

        commit, changed = checkout.commit(), checkout.changed_files(given.base)
        selectors = {fault.test for fault in FAULTS}
        tests = collect(folder)
        return plan.ci_tier(tests, platforms, commit=commit, changed=changed, selectors=selectors)
    if given.tier == "all":
        return plan.all_tier(collect(folder), platforms)
    tiers = {
        "fast": plan.fast_tier,
        "slow": plan.slow_tier,
        "introspection": plan.introspection_tier,
        "long": plan.long_tier,
    }
    return tiers[given.tier](collect(folder, with_long=given.tier == "long"))


def execute(schedule: Schedule, folder: Path, progress: Progress | None) -> Iterator[PartProcess]:
    """Run the parts, and yield each once the schedule has its results."""
    running: list[PartProcess] = []
    signals: list[int] = []
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # nohup
            signal.signal(number, lambda number, _frame: signals.append(number))
    try:
        while True:
            if signals:
                signals.clear()
                schedule.is_interrupted = True
                for process in running:
                    process.interrupt()
            now = time.monotonic()
            for process in running:
                if not process.is_interrupted and schedule.is_overdue(process.part, now):
                    process.interrupt()
            while (part := schedule.start_next(now)) is not None:
                own = Path(tempfile.mkdtemp(dir=folder))
                running.append(PartProcess(part, own, schedule.deadline_of(part)))
            if progress is not None:
                unfinished = (certain(process.results) for process in running)
                progress.save(schedule.results, *unfinished)
            if not running:
                return
            if (ended := next((each for each in running if each.poll()), None)) is None:
                time.sleep(_POLL_S)
                continue
            running.remove(ended)
            if ended.is_interrupted and not schedule.is_interrupted:
                schedule.on_stopped(ended.part, ended.results)
            else:
                schedule.on_ended(ended.part, ended.results, is_complete=ended.is_complete())
            yield ended
    finally:  # An error of the runner, such as a full disk, must leave no nodes behind.
        for process in running:
            process.interrupt()
        while running := [process for process in running if not process.poll()]:
            time.sleep(_POLL_S)


def run(given: argparse.Namespace, folder: Path) -> int:
    told_at = began = time.monotonic() - given.spent_s
    progress = Progress(PATHS[given.tier], checkout.checksum()) if given.tier in PATHS else None
    parts = parts_of(given, folder)
    if given.tier == "ci":
        deadline = began + 60 * given.minutes - _CLEANUP_S - GRACE_S
        schedule = Schedule(parts, deadline=deadline, flakes_max=_FLAKES_MAX)
    else:
        earlier = {} if progress is None else progress.load(parts)
        schedule = Schedule(plan.without(parts, earlier))
        schedule.results.update(earlier)
    if not has_namespaces():
        print("The parts share this machine's ports: network namespaces need root and iproute2.")
    count, ended = sum(len(part.cases) for part in parts), list[PartProcess]()
    mandatory_s = 0.0
    with closing(execute(schedule, folder, progress)) as processes:
        for process in processes:
            ended.append(process)
            if process.part.stage is plan.Stage.MANDATORY and not process.part.is_retry:
                mandatory_s = time.monotonic() - began
            if not schedule.is_interrupted:
                print_part(process)
            if (now := time.monotonic()) - told_at > _PROGRESS_S:
                told_at, share = now, len(schedule.results) / count
                print(
                    f"{share:4.0%}  {report.clock(now - began)}  {report.total(schedule.results)}"
                )
    report.write_files(schedule.results)
    if progress is not None and not schedule.is_interrupted:
        progress.remove()
    print(*report.costs(ended), *report.failures(schedule.results), sep="\n")
    if given.tier == "ci" and not schedule.is_interrupted:
        print(f"The mandatory stage ended after {report.clock(mandatory_s)}.")
    print_end(given.tier, parts, schedule, time.monotonic() - began)
    return schedule.status()


def print_part(process: PartProcess) -> None:
    """Print the output of a command, a retry or a failed part, or the name of a stopped part."""
    part = process.part
    if process.is_interrupted:
        print(f"{part} was stopped at the time limit.")
    elif part.is_retry or part.cases[0].is_command or not process.has_passed():
        title = f"a retry of {part.cases[0]}" if part.is_retry else part
        print(f"\n── {title}: status {process.status}\n{process.output()}")


def print_end(tier: str, parts: Sequence[plan.Part], schedule: Schedule, seconds: float) -> None:
    if schedule.is_interrupted:
        advice = " The same command continues it." if tier in PATHS else ""
        print(f"The run was interrupted after {report.clock(seconds)}.{advice}")
    else:
        print(f"The run took {report.clock(seconds)}.")
    if tier == "ci":
        print(*report.reach(parts, schedule.results), sep="\n")
    print(report.total(schedule.results))


def main() -> int:
    given = parse_arguments()
    sys.stdout.reconfigure(line_buffering=True, errors="backslashreplace")
    try:
        with tempfile.TemporaryDirectory() as folder:
            return run(given, Path(folder))
    except RunnerError as error:
        print(f"error: {error}", file=sys.stderr)
        return CANNOT_START
    except KeyboardInterrupt:  # No part has started yet.
        return INTERRUPTED


if __name__ == "__main__":
    sys.exit(main())
