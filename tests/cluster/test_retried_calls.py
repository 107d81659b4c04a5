"""A journaled actor matches the calls of a retried task by their arguments, in any order."""

import io
import os
import random
import signal
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import redirect_stderr
from itertools import repeat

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

    def block(self, gate):
        wait_until(gate.exists, 100)
        return "finished"

    def push(self, gradient):
        self.rows.append(len(gradient))

    @zray.method(deduplicate=False)
    def push_any(self, gradient):
        self.rows.append(len(gradient))

    def weights(self, step):
        return np.full(500_000, float(step))

    def all(self):
        return sorted(self.rows)

    @zray.method(deduplicate=False)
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

    assert retried(tmp_path, work, "aab", "aba") == [None] * 3
    assert zray.get(ledger.all.remote()) == [*"aab"]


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

    retried(tmp_path, work, "ab!", "b!a!cd!a")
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

    second = [{"other": other, "item": each} for each in "ab"]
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


@pytest.mark.parametrize("method", ["echo", "book", "book_all"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_call_with_other_arguments_is_refused(node, tmp_path, kind, method):
    ledger = create(kind)

    def work(items):
        return [zray.get(getattr(ledger, method).remote(each)) for each in items]

    with pytest.raises(errors.CallRecoveryError, match=r"@zray.method\(deduplicate=False\)"):
        retried(tmp_path, work, "ab", "cde")
    assert zray.get(ledger.all.remote()) == [*"ab"]


def test_a_refused_call_is_refused_again_and_also_after_another_method(node, tmp_path):
    ledger = create("state")

    def work(is_first):
        if is_first:
            return zray.get(ledger.book.remote("a"))
        zray.get(ledger.echo.remote("x"))
        for _ in range(3):
            with pytest.raises(errors.CallRecoveryError):
                zray.get(ledger.book.remote("b"))
        return "caught"

    assert retried(tmp_path, work, True, False) == "caught"
    assert zray.get(ledger.all.remote()) == [*"ax"]


def pair(*arguments):
    return attempts.__wrapped__(*arguments), 2


def stream(*arguments):
    yield attempts.__wrapped__(*arguments)


SUBMISSIONS = {
    "task": lambda *arguments: attempts.remote(*arguments),
    "endless retries": lambda *arguments: attempts.options(max_retries=-1).remote(*arguments),
    "map": lambda *given: zray.remote(lambda _: attempts.__wrapped__(*given)).map(range(1))[0],
    "two results": lambda *arguments: zray.remote(num_returns=2)(pair).remote(*arguments)[1],
    "stream": lambda *arguments: [*zray.remote(stream).remote(*arguments)][-1],
}


@pytest.mark.parametrize("submission", SUBMISSIONS)
@pytest.mark.parametrize("kind", ["state", "key"])
def test_a_refusal_that_nobody_reads_fails_the_task(node, tmp_path, kind, submission):
    ledger = create(kind)

    def work(item):
        ref = ledger.book.options(num_returns=int(item == "a")).remote(item)
        return ref is None or zray.get(ref)

    with pytest.raises(errors.CallRecoveryError, match="other arguments"):
        zray.get(SUBMISSIONS[submission](tmp_path, work, "a", "b"), timeout=90)
    assert zray.get(ledger.all.remote()) == ["a"]


def test_an_unread_refusal_fails_a_task_whose_leased_worker_has_died(node, tmp_path):
    ledger, task = create("state"), attempts.options(max_retries=-1, name="leased")
    (tmp_path / "died").touch()
    for _ in range(200):
        zray.get(task.remote(tmp_path, len, "", ""))
    (tmp_path / "died").unlink()

    def work(item):
        ref = ledger.book.remote(item)
        return item == "b" or zray.get(ref)

    with pytest.raises(errors.CallRecoveryError):
        zray.get(task.remote(tmp_path, work, "a", "b"), timeout=90)


@pytest.mark.parametrize("earlier", ["no call", "another method", "the same method"])
@pytest.mark.parametrize("kind", ["replay", "state", "async", "key"])
def test_a_retry_does_not_wait_for_calls_that_cannot_be_refused(node, tmp_path, kind, earlier):
    ledger = create(kind)

    def work(is_retry):
        if earlier != "no call":
            is_same = earlier == "the same method"
            zray.get(ledger.block.remote(tmp_path) if is_same else ledger.book.remote("a"))
        return is_retry and [ledger.block.remote(tmp_path / "gate"), ledger.echo.remote("b")]

    refs = zray.get(attempts.remote(tmp_path, work, False, True), timeout=60)
    (tmp_path / "gate").touch()
    assert zray.get(refs) == ["finished", "b"]


@pytest.mark.parametrize("kind", ["state", "key"])
def test_a_retry_waits_for_a_refusal_behind_its_repeats_and_a_slow_call(node, tmp_path, kind):
    ledger = create(kind)

    def work(items):
        refs = []
        for each in items:
            if each == "!":
                ledger.__ray_call__.remote(lambda _self: time.sleep(1))
            else:
                refs.append(ledger.book.remote(each))
        return "!" in items or zray.get(refs)

    with pytest.raises(errors.CallRecoveryError, match="other arguments"):
        retried(tmp_path, work, "ab", "a!c")


def test_a_retry_does_not_wait_for_the_actor_that_waits_for_it(node, tmp_path):
    def submit(_self):
        me = zray.get_runtime_context().current_actor
        return retried(tmp_path, lambda item: me.add.remote(item) is not None, "a", "a")

    runner = durable_methods.create("state")
    assert durable_methods.get(runner.run.remote(submit))
    wait_until(lambda: durable_methods.get(runner.read.remote()) == [True, "a"])


@pytest.mark.parametrize("size", [3, 500_000])
@pytest.mark.parametrize("kind", ["replay", "key"])
def test_each_random_gradient_is_pushed_without_deduplication(node, tmp_path, kind, size):
    push = create(kind).push_any.options(name="push")
    ledger = create(kind)

    def work(count):
        for method in (push, ledger.push_any):
            zray.get([method.remote(np.random.default_rng().random(size)) for _ in range(count)])

    retried(tmp_path, work, 3, 5)
    assert zray.get(ledger.all.remote()) == [size] * 8
    assert "__zray_repeatable__" not in dir(ledger)
    with pytest.raises(errors.OptionError, match=r"set it in @zray\.method"):
        ledger.push.options(deduplicate=False)


def test_the_declaration_also_holds_for_a_handle_from_before_an_upgrade(node, tmp_path):
    class Declared(Ledger):
        @zray.method(deduplicate=False)
        def book(self, item):
            super().book(item)

    ledger = create("state")
    earlier = ledger.book
    zray.upgrade(ledger, Declared)
    retried(tmp_path, lambda items: zray.get([*map(earlier.remote, items)]), "ab", "ca")
    assert zray.get(ledger.all.remote()) == [*"aabc"]


@zray.remote(num_cpus=0)
def book_in_child(ledger, item, depth=0):
    if depth:
        return zray.get(book_in_child.remote(ledger, item, depth - 1))
    return zray.get(ledger.echo.remote(item))


CHILDREN = {
    "tasks": lambda ledger, items: [book_in_child.remote(ledger, each) for each in items],
    "at most once": lambda ledger, items: [
        book_in_child.options(max_retries=0).remote(ledger, each) for each in items
    ],
    "grandchildren": lambda ledger, items: [book_in_child.remote(ledger, x, 2) for x in items],
    "map of calls": lambda ledger, items: book_in_child.map(repeat(ledger), items, repeat(0)),
    "map of values": lambda ledger, items: zray.remote(
        lambda item: zray.get(ledger.echo.remote(item))
    ).map(items),
}


@pytest.mark.parametrize("children", CHILDREN)
@pytest.mark.parametrize("kind", ["replay", "key"])
def test_the_children_of_a_retry_get_the_replies_of_the_earlier_ones(
    node, tmp_path, kind, children
):
    ledger = create(kind)

    def work(items):
        replies = zray.get([*CHILDREN[children](ledger, items)])
        zray.get(identity.remote(ledger.pid.options(after=0.3).remote()))  # The workers are idle.
        return replies

    assert retried(tmp_path, work, "aab", "aabac") == [*"aabac"]
    assert zray.get(ledger.all.remote()) == [*"aaabc"]


def test_a_child_of_a_retry_fails_if_its_unread_call_is_refused(node, tmp_path):
    ledger = create("state")

    def book(item):
        ref = ledger.book.remote(item)
        return item == "b" or zray.get(ref)

    with pytest.raises(errors.CallRecoveryError, match="other arguments"):
        retried(tmp_path, lambda items: zray.get(zray.remote(book).map(items)), "a", "b")
    assert zray.get(ledger.all.remote()) == ["a"]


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
