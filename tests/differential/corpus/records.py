"""Items that use the value types and the logging of the standard library."""

import dataclasses
import decimal
import enum
import functools
import heapq
import io
import logging
import uuid
from collections import defaultdict, deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import NamedTuple

from harness.items import call, item


@dataclass(frozen=True, order=True, slots=True)
class Job:
    priority: int
    name: str = field(compare=False)


@item(
    *[call.push(Job(2, "b")), call.push(Job(1, "a")), call.push(Job(2, "c")), call.pop()],
    mandatory=True,
)
@dataclass
class Scheduler:
    key: int
    heap: list[Job] = field(default_factory=list)

    def push(self, job):
        is_known = job in self.heap
        heapq.heappush(self.heap, job)
        return is_known

    def pop(self):
        return heapq.heappop(self.heap), dataclasses.asdict(self)


@item(call(Job(1, "a")), call(Job(5, "b")))
def postpone(job):
    match job:
        case Job(priority=1):
            return dataclasses.astuple(job)
        case Job(priority):
            return dataclasses.replace(job, priority=priority + 1)


class Stage(enum.Enum):
    NEW, PAID, SENT = range(3)


class Transition(NamedTuple):
    old: Stage
    new: Stage


class StageError(Exception):
    def __init__(self, stage, *, order):
        super().__init__(f"order {order} is already {stage.name}")
        self.stage = stage


@item(*map(call.move, [Stage.NEW, Stage.PAID, Stage.PAID, Stage.SENT]), raises=StageError)
class Workflow:
    def __init__(self, order):
        self.order, self.stage, self.history = order, Stage.NEW, deque(maxlen=3)

    def move(self, stage):
        if stage is self.stage:
            raise StageError(stage, order=self.order)
        self.history.append(Transition(self.stage, stage))
        self.stage = stage
        return list(self.history)


MISSING = object()


@item(*[call.read()] * 3, call.write(None), call.read())
class Register:
    def __init__(self, key):
        self.value = MISSING

    def read(self):
        return "empty" if self.value is MISSING else self.value

    def write(self, value):
        self.value = value


@item(*map(call.add, "abab"))
class Tally:
    def __init__(self, start):
        self.counts, self.log = defaultdict(lambda: start), []
        self.listeners = [self.log.append, lambda word: self.log.append(self.counts[word])]

    @functools.cached_property
    def first_size(self):
        return len(self.log)

    def add(self, word):
        self.counts[word] += 1
        for listener in self.listeners:
            listener(word)
        return dict(self.counts), self.log, self.first_size


@item(call.advance(timedelta(hours=30)), call.advance(timedelta(days=2, microseconds=1)))
class Calendar:
    def __init__(self, hour):
        self.now = datetime(2024, 2, 27, hour % 24, tzinfo=timezone(timedelta(hours=5.5), "IST"))

    def advance(self, step):
        self.now += step
        return self.now, self.now.astimezone(UTC), self.now.date() - date(2024, 1, 1)


@item(*[call.touch()] * 4)
class Session:
    def __init__(self, key):
        self.visits = [datetime.now(UTC)]

    def touch(self):
        self.visits.append(datetime.now(UTC))
        return len(set(self.visits)), self.visits[-1] - self.visits[0] < timedelta(days=1)


@item(*[call.issue()] * 4, load=lambda scale: [call.issue()] * 50 * scale)
class Tokens:
    def __init__(self, user):
        self.user, self.recent = uuid.uuid5(uuid.NAMESPACE_OID, str(user)), deque(maxlen=8)

    def issue(self):
        self.recent.append(uuid.uuid4())
        return self.user, len(set(self.recent)), self.recent[-1].version


@item(call(Decimal("10.00"), 3), call(Decimal(1), 0), call(Decimal(2), 3), raises=ArithmeticError)
def split_bill(amount, people):
    with decimal.localcontext(prec=4, rounding=decimal.ROUND_DOWN):
        share = amount / people
    return share, (amount - share * people).quantize(Decimal("0.01"))


@item(*[call.accrue()] * 4)
class Interest:
    def __init__(self, key):
        self.digits, self.balance = 5 + key, Decimal(100)

    def __zray_start__(self):
        decimal.getcontext().prec = self.digits

    def accrue(self):
        self.balance += self.balance / 7
        return self.balance


@item(call.pay(5), call.pay(-1), call.pay(7))
class Cashier:
    def __init__(self, key):
        self.log, self.total = logging.getLogger(f"shop.cashier{key}"), 0

    def __zray_start__(self):
        self.handler = logging.StreamHandler()
        self.handler.setFormatter(logging.Formatter("%(name)s %(funcName)s %(message)s"))
        self.log.handlers = [self.handler]
        self.log.setLevel(logging.INFO)

    def pay(self, amount):
        self.handler.setStream(lines := io.StringIO())
        self.total += amount
        self.log.debug("hidden")
        self.log.log(logging.INFO if amount > 0 else logging.ERROR, "total %d", self.total)
        return lines.getvalue()


log = logging.getLogger("shop.parser")


@item(call("1"), call("x"), call("y"))
def parse_and_log(text):
    log.info("The default level hides this line.")
    log.addHandler(handler := logging.StreamHandler(io.StringIO()))
    try:
        return int(text)
    except ValueError:
        log.exception("cannot parse %r", text)
        lines = handler.stream.getvalue().splitlines()
        return lines[0], lines[3].strip(), lines[-1]
    finally:
        log.removeHandler(handler)


@item(call(), call())
def required_fields():
    return [each.name for each in dataclasses.fields(Job) if each.default is dataclasses.MISSING]
