"""Runs the benchmarks, each in a new process with a time limit, and reports the results."""

import argparse
import ast
import contextlib
import importlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from scripts.bench import summary
from scripts.bench.curve import Curve, Result
from scripts.bench.report import (
    QUICK,
    SCALING,
    SUBJECTS,
    commit,
    machine,
    overview,
    pages,
    show,
    tables,
    with_section,
)

ROOT = Path(__file__).resolve().parents[2]
REPORT = ROOT / "docs/internals/benchmarks.md"
BENCHMARKS = tuple(name for subject in SUBJECTS for name in subject.benchmarks)
TIME_LIMIT_S = 180.0
"""A benchmark that takes longer is considered hung. A module may set its own TIME_LIMIT_S."""


def parsed(arguments: list[str]) -> argparse.Namespace:
    """Parse the command line. Exit with code 2 if it is invalid."""
    parser = argparse.ArgumentParser(
        prog="scripts/bench/run",
        description="Measure zray on this machine, each benchmark in a process of its own.",
        epilog=f"benchmarks:\n{_explained()}\n\n"
        "Each table includes a baseline from the same run (bare ZeroMQ, np.copyto, a bare fork)\n"
        "and the ratio to it. Growth is the unit cost at the largest size, divided by that at\n"
        "a tenth of the size. Run the benchmarks on an idle machine.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help="benchmarks to run (default: all)")
    parser.add_argument("--quick", action="store_true", help="use small sizes and short durations")
    parser.add_argument("--json", action="store_true", help="print JSON and nothing else")
    parser.add_argument("--plots", type=Path, metavar="DIR", help="draw a png per benchmark")
    parser.add_argument(
        "--report",
        type=lambda name: Path(name).resolve(),
        metavar="FILE",
        help="write the manual's pages and their data",
    )
    parser.add_argument(
        "--readme", action="store_true", help="write the headline figures into README.md"
    )
    parser.add_argument(
        "--update", action="store_true", help="rewrite only these benchmarks' parts of the manual"
    )
    parser.add_argument("--result", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    for name in options.names:
        if name not in BENCHMARKS:
            parser.error(f"there is no benchmark {name!r}: {', '.join(BENCHMARKS)}")
    if options.readme and options.names and not {*summary.HEADLINES} <= {*options.names}:
        parser.error(f"--readme needs the benchmarks {', '.join(summary.HEADLINES)}")
    return options


def _explained() -> str:
    """Return one line for each benchmark, taken from its module's docstring."""
    lines = []
    for name in BENCHMARKS:
        # Parse the module, because importing it would load zray and numpy.
        source = Path(__file__).with_name(f"{name}.py").read_text(encoding="utf-8")
        head = (ast.get_docstring(ast.parse(source)) or "").splitlines()[0]
        lines.append(f"  {name:<20} {head.partition(': ')[2]}")
    return "\n".join(lines)


def main(arguments: list[str]) -> int:
    """Run the benchmarks, and return exit code 1 if any failed."""
    options = parsed(arguments)
    # Treat SIGTERM like Ctrl-C, so that child processes are cleaned up.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if options.result is not None:
        return run_here(options.names[0], options.result, quick=options.quick)
    results = []
    for name in options.names or BENCHMARKS:
        if not options.json:
            print(f"── {name} …", file=sys.stderr, flush=True)
        results.append(run_isolated(name, quick=options.quick))
        if not options.json:
            show(results[-1])
    plots = {}
    if options.plots is not None:
        from scripts.bench.plots import draw

        drawn = {each.name: draw(each.name, each.curves, options.plots) for each in results}
        plots = {name: path for name, path in drawn.items() if path is not None}
    source = QUICK * options.quick + f"Measured on {machine()}, at commit {commit(ROOT)}."
    if options.report is not None:
        data = options.report.with_suffix(".json")
        data.write_text(json.dumps(plain(results), indent=1) + "\n", encoding="utf-8")
        texts = pages(
            results, source=source, plots=plots, index=options.report, quick=options.quick
        )
        for path, text in texts.items():
            path.parent.mkdir(exist_ok=True)
            path.write_text(text, encoding="utf-8")
    for result in (each for each in results if not each.failure):
        if options.update:
            update_report(REPORT, result, source)
        if result.name == SCALING and (options.update or options.report == REPORT):
            page = REPORT.with_name("scaling.md")
            text = summary.rewritten(page.read_text("utf-8"), f"{source}\n\n{tables(result)}")
            page.write_text(text, encoding="utf-8")
    if options.readme:
        write_readme(ROOT / "README.md", results)
    if options.json:
        print(json.dumps(plain(results), indent=2))
    elif targets := summary.table(results):
        print(targets)
    return 1 if any(result.failure or result.missed for result in results) else 0


def update_report(index: Path, result: Result, source: str) -> None:
    """Replace one benchmark's section and data in an existing report, and its overview."""
    (subject,) = (each for each in SUBJECTS if result.name in each.benchmarks)
    page, data = index.with_suffix("") / f"{subject.page}.md", index.with_suffix(".json")
    plot = None
    if any(curve.plotted for curve in result.curves):
        from scripts.bench.plots import draw

        plot = draw(result.name, result.curves, index.with_name("plots"))
    text = with_section(page.read_text("utf-8"), result, source, plot, page.parent)
    page.write_text(text, encoding="utf-8")
    stored, new = json.loads(data.read_text("utf-8")), plain([result])
    stored["questions"][result.name] = new.pop("questions")[result.name] | new
    data.write_text(json.dumps(stored, indent=1) + "\n", encoding="utf-8")
    index.write_text(overview(stored_results(stored), index, quick=False), encoding="utf-8")


def stored_results(stored: dict[str, Any]) -> list[Result]:
    """Return the results that plain() has written."""
    results = []
    for name, run in stored["questions"].items():
        module = importlib.import_module(f"scripts.bench.{name}")
        curves = [Curve.from_json(each) for each in run["curves"]]
        results.append(Result(name, module.TITLE, module.ABOUT, curves, run["seconds"]))
    return results


def write_readme(path: Path, results: list[Result]) -> None:
    """Replace the README's headline figures with those of this run."""
    source = f"Measured in one run on {machine()}:"
    lines = f"{source}\n\n{summary.headlines(results)}"
    path.write_text(summary.rewritten(path.read_text(encoding="utf-8"), lines), encoding="utf-8")


def plain(results: list[Result]) -> dict[str, Any]:
    """Return a whole run as JSON types."""
    return {
        "machine": machine(),
        "commit": commit(ROOT),
        "questions": {
            result.name: {
                "seconds": round(result.seconds, 1),
                "failure": result.failure,
                "missed": result.missed,
                "curves": [curve.to_json() for curve in result.curves],
            }
            for result in results
        },
    }


def run_isolated(name: str, *, quick: bool) -> Result:
    """Run one benchmark in its own process and directory."""
    module = importlib.import_module(f"scripts.bench.{name}")
    result = Result(name, module.TITLE, module.ABOUT, [], 0.0)
    started = time.perf_counter()
    with _folder() as folder:
        written = folder / "result.json"
        command = [sys.executable, "-m", "scripts.bench.run", name, "--result", str(written)]
        process = subprocess.Popen(
            command + ["--quick"] * quick,
            cwd=ROOT,
            env=_environment(folder),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        limit_s = getattr(module, "TIME_LIMIT_S", TIME_LIMIT_S)
        output, ended = _output_of(process, limit_s)
        result.seconds = time.perf_counter() - started
        if process.returncode == 0 and written.exists():
            result.curves = [Curve.from_json(each) for each in json.loads(written.read_text())]
            if hasattr(module, "missed"):
                result.missed = module.missed(result.curves)
        else:
            result.failure = f"{ended}\n{output[-6000:]}"
    return result


def _environment(folder: Path) -> dict[str, str]:
    environment = os.environ | {"ZRAY_TMPDIR": str(folder)}
    # Allow cached bytecode, as in an installed package: compiling would dominate start-up.
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    return environment


def _output_of(process: subprocess.Popen[str], limit_s: float) -> tuple[str, str]:
    """Wait for the process. On a timeout, dump its stacks and kill its process group."""
    try:
        return process.communicate(timeout=limit_s)[0], f"exit code {process.returncode}"
    except KeyboardInterrupt:
        os.killpg(process.pid, signal.SIGKILL)
        process.communicate()
        raise
    except subprocess.TimeoutExpired:
        process.send_signal(signal.SIGUSR1)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.communicate(timeout=2.0)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    return process.communicate()[0], f"no result within {limit_s:.0f} s; its stacks:"


@contextlib.contextmanager
def _folder() -> Iterator[Path]:
    """Yield a directory whose path is short enough for sockets, then stop its node."""
    folder = Path(tempfile.mkdtemp(prefix="zray-bench-"))
    try:
        yield folder
    finally:
        from scripts.bench.bench_node import stop_node

        complaint = stop_node(folder)
        if complaint:
            print(complaint, file=sys.stderr)
        shutil.rmtree(folder, ignore_errors=True)


def run_here(name: str, written: Path, *, quick: bool) -> int:
    """Run one benchmark in this process, and write its curves as JSON."""
    import faulthandler

    faulthandler.register(signal.SIGUSR1, all_threads=True)
    module = importlib.import_module(f"scripts.bench.{name}")
    from scripts.bench.bench_node import Bench

    curves = module.measure(Bench(written.parent, quick))
    written.write_text(json.dumps([curve.to_json() for curve in curves]), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
