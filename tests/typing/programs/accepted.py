"""What a type checker must accept, with the types it must find."""

import asyncio
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterator,
    MutableMapping,
    MutableSequence,
    Sequence,
)
from typing import Any, assert_type

import zray
from zray import ObjectRef, ObjectRefGenerator


@zray.remote
def scale(count: int, factor: float = 2.0, *, label: str = "") -> float:
    return count * factor


@zray.remote
def answer() -> int:
    return 42


@zray.remote
def total(*numbers: int) -> int:
    return sum(numbers)


@zray.remote
def join(a: str, b: int, c: float, d: bytes, e: bool, f: str) -> str:
    return f"{a}{b}{c}{d!r}{e}{f}"


@zray.remote
def count_up(limit: int) -> Iterator[int]:
    yield from range(limit)


@zray.remote(num_cpus=0.5, max_retries=1, retry_exceptions=[ValueError])
def careful(x: str) -> str:
    return x


@zray.remote(num_returns=2)
def two(x: int) -> tuple[int, str]:
    return x, str(x)


@zray.remote
def of_refs(refs: list[ObjectRef[int]]) -> int:
    return sum(zray.get(refs))


# A function's parameters and result.
assert_type(scale.remote(3), ObjectRef[float])
assert_type(scale.remote(3, 1.5, label="x"), ObjectRef[float])
assert_type(scale.remote(count=3, factor=1), ObjectRef[float])
assert_type(scale.options(num_cpus=2, name="big").remote(3), ObjectRef[float])
assert_type(careful.remote("x"), ObjectRef[str])

# Refs in the place of values, by position.
number: ObjectRef[int] = answer.remote()
assert_type(scale.remote(number), ObjectRef[float])
assert_type(scale.remote(number, label="x"), ObjectRef[float])
assert_type(scale.remote(number, scale.remote(1)), ObjectRef[float])
assert_type(scale.remote(3, scale.remote(1), label="x"), ObjectRef[float])
word = careful.remote("w")
assert_type(join.remote(word, number, 1.0, b"", True, word), ObjectRef[str])
assert_type(join.remote("", 1, scale.remote(1), b"", e=True, f=""), ObjectRef[str])

# Fan-in, refs inside containers, map.
numbers = [answer.remote() for _ in range(3)]
assert_type(total.remote(*numbers), ObjectRef[int])
assert_type(total.remote(1, number, 3), ObjectRef[int])
assert_type(of_refs.remote(numbers), ObjectRef[int])
assert_type(careful.map(["a", "b"]), Sequence[ObjectRef[str]])
assert_type(scale.map([1, 2], [0.5, 1.5]), Sequence[ObjectRef[float]])
assert_type(join.map("ab", [1, 2], [0.5, 1.5], [b""], [True], "c"), Sequence[ObjectRef[str]])

# Streams and several returns.
assert_type(count_up.remote(3), ObjectRefGenerator[int])
for item in count_up.remote(3):
    assert_type(item, ObjectRef[int])
assert_type(two.remote(1), list[ObjectRef[Any]])
first, second = careful.options(num_returns=2).remote("x")
assert_type(first, ObjectRef[Any])

# get, put, wait.
assert_type(zray.get(number), int)
assert_type(zray.get(numbers), list[int])
assert_type(zray.get(careful.map("ab"), timeout=1.0), list[str])
assert_type(zray.put("x"), ObjectRef[str])
ready, waiting = zray.wait(numbers, num_returns=2, timeout=1.0)
assert_type(ready, list[ObjectRef[int]])


async def in_a_loop() -> None:
    assert_type(await number, int)
    done = await asyncio.gather(number, word)
    assert_type(done, tuple[int, str])


class Counter(zray.Actor):
    def __init__(self, start: int, *, step: int = 1) -> None:
        self.value = start
        self.step = step

    @zray.method
    def add(self, amount: int) -> int:
        self.value += amount * self.step
        return self.value

    @zray.method
    async def add_later(self, amount: int) -> int:
        await asyncio.sleep(0)
        # From inside the class a method is a method.
        assert_type(self.add(amount), int)
        again: Coroutine[Any, Any, int] = self.add_later(amount)
        return self.add(await again)

    @zray.method
    def values(self) -> Iterator[int]:
        yield self.value

    @zray.method
    async def values_later(self) -> AsyncIterator[str]:
        yield str(self.value)

    @zray.method(num_returns=2)
    def both(self) -> tuple[int, int]:
        return self.value, self.step

    @zray.method(concurrency_group="io", max_task_retries=2)
    def save(self, path: str) -> None:
        self.add(len(path))


counter = Counter.remote(3)
assert_type(counter, Counter)
assert_type(Counter.remote(number, step=2), Counter)
assert_type(Counter.options(name="c", lifetime="detached").remote(3), Counter)
assert_type(counter.add.remote(1), ObjectRef[int])
assert_type(counter.add.remote(number), ObjectRef[int])
assert_type(counter.add.options(name="a").remote(1), ObjectRef[int])
assert_type(counter.add_later.remote(1), ObjectRef[int])
assert_type(counter.values.remote(), ObjectRefGenerator[int])
assert_type(counter.values_later.remote(), ObjectRefGenerator[str])
assert_type(counter.both.remote(), list[ObjectRef[Any]])
assert_type(counter.save.remote("p"), ObjectRef[None])
zray.kill(counter)
found: Counter = zray.get_actor("c")


class Plain:
    limit = 3

    def __init__(self, start: int) -> None:
        self.value = start

    @zray.method
    def read(self) -> int:
        return self.value


# A class that derives from nothing, made remote by a call.
RemotePlain = zray.remote(Plain)
assert_type(RemotePlain.remote(1), Plain)
assert_type(RemotePlain.limit, Any)
assert_type(RemotePlain.options(num_cpus=1).remote(number).read.remote(), ObjectRef[int])
assert_type(zray.remote(max_restarts=2)(Plain).remote(1).read.remote(), ObjectRef[int])


@zray.remote
class Decorated(zray.Actor):
    def __init__(self, start: int) -> None:
        self.value = start

    @zray.method
    def read(self) -> int:
        return self.value


# The decorator and the base class together are right for both, and the class stays a type.
assert_type(Decorated.remote(1).read.remote(), ObjectRef[int])


def read(actor: Decorated) -> int:
    return zray.get(actor.read.remote())


read(Decorated.remote(1))


class Chat:
    def __init__(self, room: str) -> None:
        self.lines: zray.StoredList[str] = zray.StoredList()
        self.counts: zray.StoredDict[str, int] = zray.StoredDict()
        self.seen = zray.StoredDict[int, list[str]]()

    @zray.method
    def say(self, user: str, line: str) -> int:
        zray.set_progress({"user": user})
        self.lines.append(line)
        self.lines += [line]
        self.counts[user] = self.counts.get(user, 0) + 1
        self.seen.setdefault(1, []).append(user)
        return len(self.lines)

    @zray.method(read_only=True)
    def last(self, count: int) -> list[str]:
        assert_type(zray.get_runtime_context().progress, Any)
        return self.lines[-count:]


def use(chat: Chat) -> None:
    assert_type(chat.last.remote(10), ObjectRef[list[str]])
    assert_type(chat.say.options(request_id="r1", timeout=2).remote("a", "b"), ObjectRef[int])
    assert_type(chat.lines[0], str)
    assert_type(chat.lines.pop(), str)
    assert_type([*chat.lines], list[str])
    assert_type(chat.lines + ["a"], list[str])  # noqa: RUF005
    assert_type(chat.counts["a"], int)
    assert_type(chat.counts.get("a"), int | None)
    assert_type([*chat.counts.items()], list[tuple[str, int]])
    assert_type([*reversed(chat.counts.values())], list[int])
    assert_type(chat.counts.copy(), dict[str, int])


chats = zray.KeyedActors(Chat, name="chats", request_ttl=3600)
assert_type(zray.StoredList(numbers), zray.StoredList[ObjectRef[int]])
assert_type(zray.StoredDict({1: 0.5}), zray.StoredDict[int, float])
assert_type(zray.StoredDict(tea=0.5), zray.StoredDict[str, float])
as_sequence: MutableSequence[str] = zray.StoredList(["a"])
as_mapping: MutableMapping[str, int] = zray.StoredDict([("a", 1)])


class Policy(zray.Actor):
    def __init__(self, key: str = "") -> None:
        self.key = key

    @zray.method
    def rename(self, key: str) -> int:
        return len(key)

    @zray.method(batch_size=32, batch_wait=0.002)
    def act(self, observation: list[float]) -> list[int]:
        return [round(each) for each in observation]

    @zray.method(batch_size=8)
    async def embed(self, text: Sequence[str], width: list[int] | None = None) -> list[bytes]:
        return [each.encode() for each in text]

    @zray.method(batch_size=8)
    def four(self, a: list[int], b: list[str], c: list[int], d: list[int]) -> tuple[str, ...]:
        return (*b,)


policy = Policy.remote()
assert_type(policy.act.remote(0.5), ObjectRef[int])
assert_type(policy.act.remote(scale.remote(1)), ObjectRef[int])
assert_type(policy.act.options(timeout=1).remote(observation=0.5), ObjectRef[int])
assert_type(policy.embed.remote("a"), ObjectRef[bytes])
assert_type(policy.embed.remote("a", 3), ObjectRef[bytes])
assert_type(policy.embed.remote("a", width=3), ObjectRef[bytes])
assert_type(policy.four.remote(1, "b", 3, 4), ObjectRef[str])
Policy().act([0.5])

policies = zray.KeyedActors(Policy, name="policies")
assert_type(policies, zray.KeyedActors[Policy])
assert_type(policies["a"].rename.remote("b"), ObjectRef[int])
assert_type(policies[1, "a"].act.remote(0.5), ObjectRef[int])
assert_type(policies["a"].__ray_ready__.remote(), ObjectRef[bool])
policies["a"].__ray_terminate__.remote()
policy.__ray_call__.remote(repr)
assert_type(chats["a"], Any)  # The methods of a plain class need no decorator.
declared: zray.KeyedActors[Chat] = chats
assert_type(declared["a"].last.remote(1), ObjectRef[list[str]])
untyped: zray.KeyedActors = policies

make: Callable[[int], ObjectRef[float]] = scale.remote


def words(text: str) -> Iterator[str]:
    yield from text.split()


async def tokens(prompt: str) -> AsyncIterator[int]:
    yield len(prompt)


async def read_steps() -> None:
    assert_type(zray.step(words, "a b"), Iterator[str])
    assert_type(zray.step(tokens, "a"), AsyncIterator[int])
    async for token in zray.step(tokens, prompt="a"):
        assert_type(token, int)


def widened(ref: ObjectRef[bool]) -> ObjectRef[int]:
    return ref  # A ref is covariant.
