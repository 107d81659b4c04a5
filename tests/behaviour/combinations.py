"""The product of features, kinds, modes and callers, and a subset that has all its pairs."""

import itertools
import random
from typing import NamedTuple

from tests.behaviour.features import FEATURES
from tests.behaviour.kinds import CALLERS, JOURNALED, KINDS, MODES


class Combination(NamedTuple):
    caller: str
    feature: str
    kind: str
    mode: str

    def conflicts(self):
        """Return the pairs of its values that zray refuses."""
        refused_by = FEATURES[self.feature].refused_by
        found = {(self.feature, each) for each in (self.kind, self.mode) if each in refused_by}
        return found if self.mode in KINDS[self.kind].modes else {*found, (self.kind, self.mode)}

    def pairs(self):
        """Return the pairs that its test covers. A refusal says nothing about the other pairs."""
        return self.conflicts() or set(itertools.combinations(self, 2))


REGRESSIONS = (
    Combination("another node", "`batch_size`", "shared", "state"),
    Combination("remote driver", "large values, references and handles", "serial", "replicated"),
)
"""The combinations whose bugs needed more than a pair."""


def product():
    every = itertools.starmap(Combination, itertools.product(CALLERS, FEATURES, KINDS, MODES))
    # Without a journal, an async class is of the kind "async" or "shared async".
    return [each for each in every if each.mode in JOURNALED or "serial async" not in each.kind]


def all_pairs():
    """Return a greedy covering array. A conflict is tested without others where it can be."""
    chosen, covered = set(REGRESSIONS), set()
    candidates = [(each, len(each.conflicts()), each.pairs()) for each in product()]
    random.Random(0).shuffle(candidates)  # Otherwise the first caller would get most tests.
    for conflicts, gain in itertools.product(range(4), range(6, 0, -1)):
        for each, count, pairs in candidates:
            if count == conflicts and len(pairs - covered) >= gain:
                chosen.add(each)
                covered |= pairs
    return chosen
