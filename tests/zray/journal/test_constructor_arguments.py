"""Tests which arguments of a resumed actor count as different."""

import threading
from dataclasses import dataclass
from inspect import signature
from pathlib import Path

import numpy as np
import pytest

from zray.journal.constructor_arguments import differences, summarize

CYCLE = []
CYCLE.append(CYCLE)


@dataclass
class Config:
    rate: float


class Settings:
    """Has no ==, and a __getstate__ that modifies its instance."""

    def __init__(self, rate):
        self.rate, self.lock = rate, threading.Lock()

    def __getstate__(self):
        del self.lock
        return {**vars(self)}


def summary(function, *args, **kwargs):
    return summarize(signature(function), args, kwargs)


def one(value):
    return summary(lambda x: None, value)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (float("nan"), float("nan")),
        ({"a": 1, "b": [2.0, None]}, {"b": [2.0, None], "a": 1}),
        ({"a", "b", "c"}, {"c", "b", "a"}),
        (10**5000, 10**5000),
        (np.zeros((2, 2)), np.zeros((2, 2)).T),
        (np.float64(0.5), 0.5),
        (object(), object()),
        (CYCLE, CYCLE),
        (Settings(0.1), Settings(0.1)),
        (np.random.default_rng(1), np.random.default_rng(1)),
    ],
    ids=range(10),
)
def test_values_with_equal_content_do_not_differ(old, new):
    assert differences(one(old), one(new)) == []


@pytest.mark.parametrize(
    ("old", "new", "label"),
    [
        (0.1, 0.5, "x"),
        (None, True, "x"),
        ("a", "b", "x"),
        (1, "1", "x"),
        (1, object(), "x"),
        (10**5000, 10**5000 + 1, "x"),
        ({"layers": [64, 64]}, {"layers": [64, 32]}, "x['layers']"),
        ({"a": object(), "b": 1}, {"a": object(), "b": 2}, "x['b']"),
        ({"a": 1, "b": 2}, {"a": 1}, "x"),
        ({1: 2}, {1: 3}, "x"),
        (np.zeros(2), np.ones(2), "x"),
        ([0] * 20_000, [1] * 20_000, "x"),
        (Config(0.1), Config(0.001), "x"),
        (Settings(0.1), Settings(0.001), "x"),
        (Path("a"), Path("b"), "x"),
        (np.random.default_rng(1), np.random.default_rng(2), "x"),
    ],
    ids=range(16),
)
def test_other_values_differ(old, new, label):
    assert differences(one(old), one(new)) == [label]


def test_the_summary_leaves_an_argument_as_it_was():
    one(settings := Settings(0.1))
    assert settings.lock.acquire()


def test_arguments_are_compared_by_their_parameters():
    old = summary(lambda rate, size=2: None, 0.1)
    assert differences(old, summary(lambda size, rate: None, rate=0.1, size=2)) == []
    assert differences(old, summary(lambda lr, size=2, added=3: None, 0.1)) == []
    assert differences(old, summary(lambda rate, size=4: None, 0.1)) == ["size"]
    assert differences(old, summary(lambda rate, added: None, 0.1, 3)) == ["added"]
