"""A journaled actor matches the calls of a retried task by their arguments, in any order."""

import io
import os
import random
import signal
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr

import numpy as np
import pytest

import zray
from tests.cluster import durable_methods
from tests.waiting import wait_until
from zray import errors
from zray.util.state import list_objects

STORE_BYTES = 160 << 20
pytestmark = [pytest.mark.node(num_cpus=3, object_store_memory=STORE_BYTES), pytest.mark.slow]
KINDS = ["replay", "state", "async", "key"]


def item_in(value):
    if isinstance(value, list):
        return zray.get(value[0])
    return value[0] if isinstance(value, str) else value["item"][0]


class Ledger:
    def __init__(self, _key=None):
        self.rows = []

    def book(self, item):
        self.rows.append(item_in(item))

    def echo(self, item):
        self.rows.append(item_in(item))
        return self.rows[-1]

    @zray.method(batch_size=4, batch_wait=0.02)
    def book_all(self, items):
        self.rows += items
        return [None] * len(items)

    def stream(self, item):
        self.rows.append(item)
        yield item

    def pass_on(self, item, other):
        zray.get(other.book.remote(item))

    def pass_on_too(self, item, other):
        self.pass_on(item, other)

    def push(self, gradient):
        self.rows.append(len(gradient))

    def weights(self, step):
        return np.full(500_000, float(step))

    def all(self):
        return sorted(self.rows)

    def pid(self):
        return os.getpid()


class AsyncLedger(Ledger):
    async def book(self, item):
        super().book(item)


def create(kind):
    if kind == "key":
        return zray.KeyedActors(Ledger, name=uuid.uuid4().hex, shards=1)["k"]
    cls, recovery = (AsyncLedger, "state") if kind == "async" else (Ledger, kind)
    return zray.remote(cls).options(recovery=recovery, num_cpus=0, max_restarts=-1).remote()


@zray.remote
def attempts(path, work, first, second):
    """Work on `first` and die, and work on `second` in the retry."""
    if (path / "died").exists():
        return work(second)
    work(first)
    (path / "died").touch()
    os._exit(1)


def retried(*arguments):
    return zray.get(attempts.remote(*arguments), timeout=90)


@zray.remote(num_cpus=0)
def identity(value):
    return value


def frame(item):
    return pytest.importorskip("pandas").DataFrame({"item": [item]})


FORMS = {
    "frame": frame,
    "result": lambda item: identity.remote(item),
    "stored result": lambda item: identity.remote(item * 300_000),
    "nested put": lambda item: [zray.put(item)],
    "nested result": lambda item: [identity.remote(item)],
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", ["replay", "key"])
def test_each_repeat_gets_the_reply_to_its_own_arguments(node, tmp_path, kind, form):
    ledger = create(kind)

    def work(items):
        return [zray.get(ledger.echo.remote(FORMS[form](each))) for each in items]

    assert retried(tmp_path, work, "abc", "cabd") == [*"cabd"]
    assert zray.get(ledger.all.remote()) == [*"abcd"]


def test_a_match_by_the_order_alone_warns(node, tmp_path):
    ledger = create("state")

    def work(items):
        zray.get([ledger.book.remote([identity.remote(each)]) for each in items])
        return [zray.get(ledger.echo.remote([ref])) for ref in identity.map(items)]

    with redirect_stderr(io.StringIO()) as stderr:
        assert retried(tmp_path, work, "ab", "ab") == [*"ab"]
        wait_until(lambda: stderr.getvalue().count("Ledger.echo is matched"))
        assert stderr.getvalue().count("only by their order") == 1


@pytest.mark.parametrize("way", ["book", "book_all", "threads", "references"])
@pytest.mark.parametrize("kind", KINDS)
def test_bookings_in_another_order_happen_once(node, tmp_path, kind, way):
    ledger = create(kind)

    def work(items):
        if way == "threads":
            with ThreadPoolExecutor(4) as pool:
                return zray.get([*pool.map(ledger.book.remote, items)])
        if way == "references":
            return zray.get([ledger.book.remote(identity.remote(each)) for each in items])
        return zray.get([getattr(ledger, way).remote(each) for each in items])

    assert retried(tmp_path, work, "ab", "cadba") == [None] * 5
    assert zray.get(ledger.all.remote()) == [*"aabcd"]


@zray.remote(num_cpus=0, max_retries=0)
def crash(ledger):
    os.kill(zray.get(ledger.pid.remote()), signal.SIGKILL)


@pytest.mark.parametrize("kind", KINDS)
def test_claims_and_nested_calls_outlast_restarts_of_the_receiver(node, tmp_path, kind):
    ledger = create(kind)
    other = zray.remote(Ledger).options(recovery="state", num_cpus=0).remote()

    def work(items):
        for each in items:
            zray.get(crash.remote(ledger) if each == "!" else ledger.pass_on.remote(each, other))

    retried(tmp_path, work, "ab!", "c!ad!b!a")
    assert zray.get(other.all.remote()) == [*"aabcd"]


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_call_at_a_taken_position_makes_its_own_nested_calls(node, tmp_path, kind):
    ledger, other = create(kind), create("state")

    def work(is_first):
        if not is_first:
            zray.get(ledger.pass_on_too.remote("b", other))
        zray.get(ledger.pass_on.remote("a", other))
        zray.get(crash.remote(ledger))  # The other actor now keeps the entry of the nested call.

    retried(tmp_path, work, True, False)
    assert zray.get(other.all.remote()) == [*"ab"]


def test_a_long_value_that_is_sent_again_counts_by_its_present_content(node, tmp_path):
    ledger = create("state")

    def work(items):
        table = {"item": [""], **dict.fromkeys(random.sample(range(999), 999))}
        replies = []
        for table["item"][0] in items:
            replies.append(zray.get(ledger.echo.remote(table)))
        return replies

    assert retried(tmp_path, work, "aabbc", "cbaba") == [*"cbaba"]
    assert zray.get(ledger.all.remote()) == [*"aabbc"]


class Counted:
    reductions = 0

    def __getstate__(self):
        Counted.reductions += 1
        return {"text": "long" * 999}


def test_an_unchanged_long_value_gets_one_fingerprint(node):
    def push(ledger):
        before = Counted.reductions
        zray.get([ledger.push.remote([Counted()]) for _ in range(10)])
        return Counted.reductions - before

    assert zray.get(zray.remote(push).remote(create("state"))) == 10 + 1


def test_keyword_arguments_count_in_any_order(node, tmp_path):
    ledger, other = create("state"), create("state")

    def work(calls):
        zray.get([ledger.pass_on.remote(**each) for each in calls])

    second = [{"other": other, "item": each} for each in "ba"]
    retried(tmp_path, work, [{"item": "a", "other": other}], second)
    assert zray.get(other.all.remote()) == [*"ab"]


def test_references_to_replies_count_by_their_calls(node, tmp_path):
    ledger, other = create("state"), create("state")

    def work(items):
        return [zray.get(ledger.echo.remote([other.echo.remote(each)])) for each in items]

    assert retried(tmp_path, work, "ab", "ba") == [*"ba"]


@pytest.mark.parametrize("kind", KINDS)
def test_streams_are_matched_in_any_order(node, tmp_path, kind):
    ledger = create(kind)

    def work(items):
        return [zray.get(ref) for each in items for ref in ledger.stream.remote(each)]

    assert retried(tmp_path, work, "ab", "bac") == [*"bac"]
    assert zray.get(ledger.all.remote()) == [*"abc"]


@pytest.mark.parametrize(("method", "size"), [("echo", 1), ("book", 300_000)])
def test_a_call_that_cannot_be_deferred_ends_with_an_error(node, tmp_path, method, size):
    ledger = create("state")

    def work(items):
        return [zray.get(getattr(ledger, method).remote(each * size)) for each in items]

    with pytest.raises(errors.CallRecoveryError):
        retried(tmp_path, work, "ab", "cdab")
    assert zray.get(ledger.all.remote()) == [*"ab"]


@pytest.mark.parametrize("size", [3, 500_000])
def test_random_gradients_are_pushed_once(node, tmp_path, size):
    ledger = create("replay")

    def work(count):
        zray.get([ledger.push.remote(np.random.default_rng().random(size)) for _ in range(count)])

    retried(tmp_path, work, 3, 5)
    assert zray.get(ledger.all.remote()) == [size] * 5


def test_a_retry_that_calls_another_method_goes_on_with_new_calls(node, tmp_path):
    ledger = create("state")

    def work(items):
        zray.get([(ledger.book if each == "x" else ledger.echo).remote(each) for each in items])

    retried(tmp_path, work, "ab", "xcb")
    assert zray.get(ledger.all.remote()) == [*"abcx"]


@pytest.mark.parametrize("kind", ["replay", "key"])
def test_equal_replies_are_kept_once(node, tmp_path, kind):
    ledger = create(kind)

    def work(is_first):
        found = [zray.get(ledger.weights.remote(step // 10))[0] for step in range(30)]
        if is_first:
            zray.get(crash.remote(ledger))
        return found

    assert retried(tmp_path, work, True, False) == [step // 10 for step in range(30)]


def test_a_greedy_reader_loses_only_its_large_replies(node, tmp_path):
    ledger = create("replay")

    def work(is_first):
        if not is_first:
            with pytest.raises(errors.CallRecoveryError, match="no longer has its result"):
                zray.get(ledger.weights.remote(0))
        assert zray.get(ledger.echo.remote("a")) == "a"
        for step in range(0 if is_first else 39, 40):
            assert zray.get(ledger.weights.remote(step))[0] == step
        wait_until(lambda: sum(row["size_bytes"] or 0 for row in list_objects()) < STORE_BYTES / 2)

    retried(tmp_path, work, True, False)
    assert zray.get(ledger.all.remote()) == ["a"]


class Drained:
    """Its reducer works only once."""

    def __init__(self, text):
        self.letters = iter(text)

    def __reduce__(self):
        return str, ("".join(self.letters),)


@pytest.mark.parametrize("kind", ["task", "state", "key"])
def test_a_fingerprint_takes_nothing_from_the_value_that_is_sent(node, kind):
    def send(_self, ledger):
        yield from zray.get([ledger.add.remote(Drained("a")), ledger.add.remote(row=Drained("b"))])
        yield Drained("c")

    ledger = durable_methods.create("state")
    if kind == "task":
        stream = zray.remote(send).remote(None, ledger)
    else:
        stream = durable_methods.create(kind).stream.remote(send, ledger)
    assert durable_methods.get([*stream]) == ["a", "b", "c"]
