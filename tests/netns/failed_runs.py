"""Keeps the histories and logs of a fault test that has failed, because it may not fail again."""

import contextlib
import os
import shutil
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

FAILED_RUNS = Path(__file__).parents[2] / "build" / "failed-runs"
_KEPT_SUFFIXES = {".log", ".err", ".jsonl"}


@contextlib.contextmanager
def keeping_logs(folder: Path, name: str) -> Iterator[None]:
    """After any exception, copy the logs under a folder to a place that the exception names."""
    try:
        yield
    except BaseException as error:
        kept = FAILED_RUNS / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
        kept.mkdir(parents=True)
        (kept / "failure.log").write_text(traceback.format_exc())
        for path in sorted(folder.rglob("*")):
            if _KEPT_SUFFIXES.intersection(path.suffixes) and path.is_file():
                copy = kept / path.relative_to(folder)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(path, copy)
                if path.name == "node.log":  # Of a CI machine, only the output may remain.
                    print(f"{copy}:\n{copy.read_text(errors='replace')[-5000:]}")
        error.add_note(f"The history and the logs of this run are in {kept}")
        raise
