"""Stands in for pytest in workers, which import a test's module only to find its classes.

Importing the real pytest would cost each worker 0.1 s, which is more than most tests take. The
decorators and annotations of a test module do nothing here. Any other name loads the real one.
tests/conftest.py puts this directory on sys.path, which workers get from their driver.
"""

import functools
import importlib.machinery
import importlib.util
import os
import sys


class _Inert:
    """A decorator without effect, whatever its attributes and arguments are."""

    def __getattr__(self, name):
        if name.startswith("_"):
            raise AttributeError(name)
        return self

    def __getitem__(self, _parameters):
        return self

    def __call__(self, *arguments, **options):
        is_decorating = len(arguments) == 1 and not options and callable(arguments[0])
        return arguments[0] if is_decorating else self


mark = fixture = hookimpl = param = _Inert()
MonkeyPatch = FixtureRequest = TempPathFactory = CaptureFixture = LogCaptureFixture = _Inert()


@functools.cache
def _real():
    others = [each for each in sys.path if each != os.path.dirname(__file__)]
    spec = importlib.machinery.PathFinder.find_spec("pytest", others)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def __getattr__(name):
    if name.startswith("__"):
        raise AttributeError(name)
    return getattr(_real(), name)
