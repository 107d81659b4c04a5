"""Items that draw from the generators of `random` and numpy."""

import random
import secrets
from random import randint

import numpy as np
from numpy.random import normal

from harness.items import GLOBAL_SEED, GLOBAL_STATE, call, item

PRELOAD = ["numpy.random"]


# Both libraries compute Gaussian numbers in pairs, so three steps leave one number cached.
@item(*[call.step()] * 6, traits=[GLOBAL_SEED], mandatory=True)
class GaussWalk:
    def __init__(self, seed):
        random.seed(seed)
        self.position = 0.0

    def step(self):
        self.position += random.gauss(0, 1)
        return self.position


@item(
    *[call.step()] * 6,
    traits=[GLOBAL_SEED],
    load=lambda scale: [call.step()] * 50 * scale,
    mandatory=True,
)
class NormalWalk:
    def __init__(self, seed):
        np.random.seed(seed)
        self.position = 0.0

    def step(self):
        self.position += np.random.normal()
        return self.position


@item(*[call.deal(), call.pause()] * 2, traits=[GLOBAL_SEED])
class Dealer:
    def __init__(self, seed):
        random.seed(seed)
        self.deck = list(range(52))

    def deal(self):
        random.shuffle(self.deck)
        return self.deck.pop(), random.sample(self.deck, 2), random.choices("abc", [1, 2, 3], k=3)

    def pause(self):
        return random.expovariate(2), random.betavariate(2, 5), random.normalvariate(0, 1)


@item(call.reset(7), call.day(), call.day(), call.reset(7), call.day(), traits=[GLOBAL_SEED])
class Demand:
    def __init__(self, shop):
        self.shop = shop
        self.reset(0)

    def reset(self, seed):
        np.random.seed(seed + self.shop)

    def day(self):
        visits = np.random.poisson(40, 3)
        return np.random.binomial(visits, 0.3), np.random.gamma(2), np.random.lognormal(size=3)


@item(*[call.peek(), call.draw()] * 3, traits=[GLOBAL_SEED])
class Lookahead:
    def __init__(self, seed):
        random.seed(seed)
        np.random.seed(seed)

    def peek(self):
        states = random.getstate(), np.random.get_state()
        numbers = self.draw()
        random.setstate(states[0])
        np.random.set_state(states[1])
        return numbers

    def draw(self):
        return random.gauss(0, 1), np.random.randn()


@item(*[call.draw()] * 6)
class OwnGenerators:
    def __init__(self, seed):
        self.python, self.legacy = random.Random(seed), np.random.RandomState(seed)
        self.rng = np.random.default_rng(seed)

    def draw(self):
        (child,) = self.rng.spawn(1)
        return self.python.gauss(0, 1), self.legacy.randn(), self.rng.normal(), child.random()


@item(*[call.draw()] * 6)
class UnseededSamples:
    def __init__(self, key):
        self.seen = set()

    def draw(self):
        self.seen |= {random.gauss(0, 1), np.random.normal(), secrets.token_hex()}
        self.seen.add(np.random.default_rng().random())
        return len(self.seen)


@item(call(1), call(2), call(1), call(3))
def bootstrap(seed):
    np.random.seed(seed)
    random.seed(seed)
    return np.random.choice(100, 20).mean(), np.random.randn(), random.gauss(0, 1)


rng = np.random.default_rng(5)


@item(*[call()] * 4, traits=[GLOBAL_STATE], mandatory=True)
def sample_from_global():
    return rng.random()


DICE = random.Random(6)


def roll():
    return DICE.randint(1, 6)


@item(*[call(5)] * 4, traits=[GLOBAL_STATE])
def roll_through_helper(count):
    return [roll() for _ in range(count)]


@item(call(1), call(2))
def imported_by_name(seed):
    random.seed(seed)
    np.random.seed(seed)
    return randint(0, 10**9), normal()
