"""Wrote older_values.pickle, with release 0.6.0 on Python 3.11. Never edit or run it again.

The fixture has pickles whose parts of the standard library have changed since, and this text.
"""

import itertools
import pickle
import typing
from pathlib import Path

from zray.serialization import functions


@typing.runtime_checkable
class Sized(typing.Protocol):
    def size(self): ...


class Link(typing.NamedTuple):
    rest: "Link"


def depth(link: typing.Optional["Link"] = None):
    return 0 if link is None else 1 + depth(link.rest)


if __name__ == "__main__":
    next(cycle := itertools.cycle("ab"))
    values = dict(protocol=Sized, references=(Link, depth), count=itertools.count(5), cycle=cycle)
    pickles = {name: functions.export(value)[1] for name, value in values.items()}
    path = Path(__file__)
    path.with_suffix(".pickle").write_bytes(pickle.dumps((pickles, path.read_bytes()), 5))
