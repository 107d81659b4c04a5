"""Starts the programs of corpus/, and compares a driver's outcomes with the oracle's."""

import multiprocessing
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.printed import without_preload_advice

CORPUS = Path(__file__).with_name("corpus")
_EXIT_S = 60
_MAIN = """
if __name__ == "__main__":
    from harness.server import serve
    serve(globals())
"""


class Program:
    """One file of the corpus, which runs in its own copy of the folder and answers requests.

    Args:
        form: "script" makes the file __main__, whose code travels by value. "module" imports it.
        address: the node of a driver. A program without one is the oracle.
    """

    def __init__(self, subject, form, address=None):
        self._folder = Path(tempfile.mkdtemp())
        project = shutil.copytree(CORPUS, self._folder / "project")
        source = (project / f"{subject}.py").read_text()
        head = source if form == "script" else f"from {subject} import *\n"
        (project / "main.py").write_text(head + _MAIN)
        self._connection, theirs = multiprocessing.Pipe()
        descriptor = str(theirs.fileno())
        args = ["driver", descriptor, address] if address else ["oracle", descriptor]
        with theirs, (self._folder / "output").open("w") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-u", "main.py", *args],
                cwd=project,
                stdout=output,
                stderr=output,
                pass_fds=[theirs.fileno()],
            )
        self._output = (self._folder / "output").open()
        self.is_ready = True

    def ask(self, function, *args):
        self.is_ready = False  # A test that times out leaves a reply behind.
        try:
            self._connection.send((function, args))
            reply = self._connection.recv()
        except EOFError, ConnectionError:
            self._process.wait(_EXIT_S)
            raise AssertionError(f"the program has crashed:\n{self.new_output()}") from None
        self.is_ready = True
        return reply

    def new_output(self):
        """Return what the program and its workers have printed since the last call."""
        return without_preload_advice(self._output.read())

    def close(self):
        """End the program, and fail if it has printed something since its last test."""
        try:
            if self.is_ready:
                self._connection.send(None)
                status, output = self._process.wait(_EXIT_S), self.new_output()
                assert (status, output) == (0, ""), f"the program exited with {status}:\n{output}"
        finally:
            self._process.kill()
            self._process.wait()
            self._connection.close()
            self._output.close()
            shutil.rmtree(self._folder)


class ProgramCache:
    """Keeps the latest program, because consecutive tests use the same one."""

    def __init__(self):
        self._args = self._program = None

    def get(self, *args):
        if args != self._args or not self._program.is_ready:
            self.close()
            self._args, self._program = args, Program(*args)
        return self._program

    def close(self):
        program, self._args, self._program = self._program, None, None
        if program:
            program.close()


def compare(driver, name, expected):
    """Run the cells of `expected` at the same time, and yield each difference and any output."""
    for cell, actual in driver.ask("run", name, list(expected)).items():
        if isinstance(actual, str):
            yield f"{cell}: {actual.strip()}"
        elif actual is not None and actual != expected[cell]:
            yield f"{cell}: {next(_differences(expected[cell], actual))}"
    if output := driver.new_output():
        yield f"{' '.join(expected)}: this cell or the previous one has printed:\n{output[:2000]}"


def _differences(expected, actual):
    for key, outcomes in enumerate(zip(expected, actual, strict=True), 1):
        for number, (wanted, seen) in enumerate(zip(*outcomes, strict=True), 1):
            if wanted != seen:
                yield f"call {number} of key {key} differs\n  Python {wanted}\n  zray   {seen}"
