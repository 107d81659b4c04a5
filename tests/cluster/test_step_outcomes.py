"""Tests that a repeat gets the objects of the state and of the arguments that a step has chosen."""

import asyncio
import datetime
from collections import defaultdict, deque
from dataclasses import dataclass
from decimal import Decimal
from functools import cached_property, lru_cache
from types import SimpleNamespace

import numpy as np
import pytest

import zray
from tests.cluster.durable_methods import ASYNC, PLAIN, World, create, get
from zray.errors import ActorDiedError, CallRecoveryError, ReplayError

pytestmark = [pytest.mark.usefixtures("node"), pytest.mark.slow]


@pytest.fixture
def world(tmp_path):
    return World(tmp_path)


class Seat:
    def __init__(self, number):
        self.number, self.guests = number, []

    @cached_property
    def meals(self):
        return ["fish"]


class SlottedSeat:
    __slots__ = ("guests", "number")

    def __init__(self, number):
        self.number, self.guests = number, []


@dataclass
class Row:
    number: int
    guests: list


@dataclass(frozen=True)
class Fare:
    price: Decimal
    day: datetime.date


class TakenError(Exception):
    def __init__(self, *, seat):
        super().__init__("taken", seat.guests)
        self.seat = seat


def fourth(seats):
    return next(each for each in seats if each.number == 3)


def furnish(self):
    self.listed = [Seat(each) for each in range(9)]
    self.by_name = defaultdict(list, ann=[{"guests": []}], bob=[{"guests": []}])
    self.members = {Seat(each) for each in range(9)}
    self.prices = {Seat(each): [] for each in range(9)}
    self.queue = deque(SlottedSeat(each) for each in range(9))
    self.cabin = SimpleNamespace(rows=[(each, Row(each, [])) for each in range(9)])
    self.table = np.array([Seat(each) for each in range(9)])
    self.layers = [np.zeros(3), np.zeros(3)]


CHOICES = {
    "list": lambda self: fourth(self.listed),
    "dict": lambda self: self.by_name["bob"][0],
    "equal lists": lambda self: fourth(self.listed).guests,
    "set": lambda self: fourth(self.members),
    "key": lambda self: fourth(self.prices),
    "value of an object": lambda self: self.prices[fourth(self.prices)],
    "slots": lambda self: fourth(self.queue).guests,
    "dataclass": lambda self: self.cabin.rows[3][1],
    "tuple": lambda self: self.cabin.rows[3],
    "array of objects": lambda self: self.table[3],
    "array": lambda self: self.layers[1],
    "getattr": lambda self: getattr(self, "LISTED".lower())[4],
    "vars": lambda self: vars(self.listed[5]),
    "cached property": lambda self: self.listed[6].meals,
    "actor": lambda self: self,
}
WRAPPERS = {
    "bare": (lambda part: part, lambda outcome: outcome),
    "list": (lambda part: [1, part], lambda outcome: outcome[1]),
    "object": (lambda part: Row(1, (part, "a")), lambda outcome: outcome.guests[0]),
    "method": (lambda part: [part].copy, lambda outcome: outcome()[0]),
    "pair": (lambda part: (part, [part]), lambda outcome: outcome[1][0]),
    "closure": (lambda part: lambda: part, lambda outcome: outcome()),
}


def furnished(kind):
    get((actor := create(kind)).run.remote(furnish))
    return actor


@PLAIN
def test_a_repeat_gets_the_parts_of_the_state_that_a_step_has_returned(kind, world):
    def body(self):
        copied = []
        for name, choose in CHOICES.items():
            for form, (wrap, unwrap) in WRAPPERS.items():
                outcome = zray.step(lambda f, g: world.ask("a") and f(g(self)), wrap, choose)
                copied += [(name, form)] * (unwrap(outcome) is not choose(self))
        world.crash()
        return copied

    assert get(furnished(kind).run.remote(body)) == []
    assert len(world.answers) == len(CHOICES) * len(WRAPPERS)


@PLAIN
def test_a_booking_outlasts_a_crash_in_a_later_call(kind, world):
    def book(self):
        zray.step(fourth, self.members).guests.append("ann")

    get((actor := furnished(kind)).run.remote(book))
    get(actor.run.remote(lambda _self: world.crash()))
    assert get(actor.run.remote(lambda self: fourth(self.members).guests)) == ["ann"]


@PLAIN
def test_a_repeat_gets_the_parts_of_arguments_and_of_local_variables(kind, world):
    def body(_self, seats, cabin):
        local = {"rows": [[], []]}
        zray.step(fourth, seats).guests.append("argument")
        zray.step(lambda: cabin.guests[0]).append("closure")
        zray.step(lambda: zray.step(local.get, "rows")[1]).append("nested")
        world.crash()
        return seats[3].guests, cabin.guests, local["rows"]

    (cabin := Seat(0)).guests.append([])
    result = get(create(kind).run.remote(body, [*map(Seat, range(9))], cabin))
    assert result == (["argument"], [["closure"]], [[], ["nested"]])


@PLAIN
def test_a_repeat_gets_the_record_that_an_exception_carries(kind, world):
    def refuse(seats):
        world.ask("a")
        raise LookupError from ExceptionGroup("all", [TakenError(seat=fourth(seats))])

    def body(self):
        with pytest.raises(LookupError) as caught:
            zray.step(refuse, self.listed)
        world.crash()
        error = caught.value.__cause__.exceptions[0]
        return error.seat is self.listed[3] and error.args[1] is self.listed[3].guests

    assert get(furnished(kind).run.remote(body))
    assert world.questions == ["a"]


@pytest.mark.parametrize("kind", ["replay", "state", "key"])
def test_a_repeat_gets_views_of_the_arrays_of_the_state(kind, world):
    def setup(self):
        self.grid, self.people = np.zeros((3, 4)), np.zeros(3, [("age", int)])
        self.tail = np.zeros(6)[2:]

    def body(self):
        views = zray.step(lambda: (self.grid[1], self.grid.T[::-1][0], self.tail[1:2]))
        for each in views:
            each += 1
        zray.step(lambda: self.people[1])["age"] = 30
        world.crash()
        return self.grid.tolist(), self.tail.tolist(), self.people["age"].tolist()

    get((actor := create(kind)).run.remote(setup))
    grid = [[0, 0, 0, 1], [1, 1, 1, 2], [0, 0, 0, 1]]
    assert get(actor.run.remote(body)) == (grid, [0, 1, 0, 0], [0, 30, 0])


def test_a_repeat_gets_the_modules_and_the_memory_of_a_model(world):
    torch = pytest.importorskip("torch")

    def setup(self):
        self.model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))

    def body(self):
        layer, weights = zray.step(lambda: (self.model[1], self.model.state_dict()))
        weights["0.bias"].fill_(7)
        zray.step(lambda: self.model[1].bias.detach().numpy())[:] = 8
        fresh = zray.step(lambda: self.model(torch.ones(2)).detach())
        world.crash()
        return layer is self.model[1], [each.bias.tolist() for each in self.model], len(fresh)

    get((actor := create("state")).run.remote(setup))
    assert get(actor.run.remote(body)) == (True, [[7, 7], [8, 8]], 2)


@ASYNC
def test_steps_that_end_together_get_the_records_that_the_others_move(kind, world):
    async def body(self):
        async def choose(number):
            await asyncio.sleep(0.01 * (number > 1))
            await barriers[number > 1].wait()
            return self.listed[0], next(each for each in self.listed if each.number == number)

        async def book(number):
            first, own = await zray.step(choose, number)
            first.guests.append(number)
            self.listed.remove(own)

        barriers = asyncio.Barrier(1), asyncio.Barrier(3)
        await asyncio.gather(*map(book, range(1, 5)))
        world.crash()
        return [each.number for each in self.listed], sorted(self.listed[0].guests)

    assert get(furnished(kind).run.remote(body)) == ([0, 5, 6, 7, 8], [1, 2, 3, 4])


@PLAIN
def test_a_retry_in_place_gets_the_record_that_its_first_attempt_has_changed(kind, world):
    def body(self):
        local = [[], []]
        zray.step(lambda: fourth(self.listed)).guests.append("ann")
        zray.step(lambda: local[1]).append("bob")
        assert not world.mark("failed")
        return self.listed[3].guests, local

    run = furnished(kind).run.options(max_task_retries=1, retry_exceptions=True)
    assert get(run.remote(body)) == (["ann", "ann"], [[], ["bob"]])


@pytest.mark.parametrize("kind", ["state", "key"])
@pytest.mark.parametrize("change", ["unequal", "moved", "shifted twin", "twins in a set"])
def test_a_repeat_that_cannot_find_a_record_is_refused(kind, change, world):
    def body(self):
        seats, self.twins = self.listed, {Seat(3), Seat(3)}
        self.empty = [[] for _ in range(3 + (world.has("crashed") and change == "shifted twin"))]
        if world.has("crashed") and change == "unequal":
            seats[3].guests.append("bob")
        if world.has("crashed") and change == "moved":
            seats.reverse()
        choices = {
            "shifted twin": lambda: self.empty[1],
            "twins in a set": lambda: next(iter(self.twins)),
        }
        zray.step(choices.get(change, lambda: self.listed[3].guests))
        world.crash()

    with pytest.raises(CallRecoveryError, match=r"the step .* with a part of the state"):
        get(furnished(kind).run.remote(body))


def test_a_replay_that_cannot_find_a_record_fails_even_if_the_method_goes_on(world):
    def body(self):
        self.listed[3].guests.append(datetime.datetime.now())
        try:
            zray.step(lambda: self.listed[3].guests).append("ann")
        except CallRecoveryError:
            return

    get((actor := furnished("replay")).run.remote(body))
    with pytest.raises((ReplayError, ActorDiedError), match="with a part of the state"):
        get(actor.run.remote(lambda _self: world.crash()))


@PLAIN
def test_immutable_values_and_the_answers_that_a_client_keeps_cause_no_refusal(kind, world):
    class Client:
        def __init__(self):
            self.log = []

        def ask(self, seat):
            self.log.append({"answer": world.ask("a"), "seat": seat})
            return self.log[-1]

    def body(self):
        now = datetime.datetime.now()
        self.fares = {Fare(Decimal(now.microsecond), now), (now, "EUR")}
        fares = zray.step(lambda: [*self.fares])
        answer = zray.step(Client().ask, self.listed[3])
        world.crash()
        return len(fares), answer["answer"], answer["seat"] is self.listed[3]

    assert get(furnished(kind).run.remote(body)) == (2, *world.answers, True)


def counted_table():
    """Return an array that counts the searches that reach it."""

    class Table(np.ndarray):
        reads = 0

        @property
        def base(self):
            Table.reads += 1

        nbytes = base

    return Table(1)


@ASYNC
def test_a_new_outcome_needs_no_search_of_the_state(kind):
    @zray.remote(num_cpus=0)
    def task():
        return {"rows": [np.zeros(3)]}

    def decline():
        details = {"codes": [1]}
        raise ValueError(details)

    async def both():
        return await asyncio.gather(asyncio.sleep(0, {}), asyncio.sleep(0, [[]]))

    async def body(self):
        self.table = table = counted_table()
        zray.step(lambda: {"seats": [Seat(1)], "grid": np.zeros((2, 2))[0], "at": Decimal(1)})
        zray.step(lambda: zray.get(task.remote()))
        await zray.step(task.remote)
        await zray.step(both)
        with pytest.raises(ValueError, match="codes"):
            zray.step(decline)
        new = table.reads
        zray.step(lambda: [CHOICES])
        del self.table
        return new, table.reads > 0

    assert get(create(kind).run.remote(body)) == (0, True)


class Finder:
    def __init__(self, seats=()):
        self.seats = seats

    def ask(self):
        self.last = {"rows": [[]]}
        return self.last

    def find(self):
        return self.seats[3]


class Office:
    """Has transient clients, and a large state that no step names."""

    __zray_transient__ = ("client", "finder", "index", "queue")

    def __init__(self):
        self.halls = [[*map(Seat, range(9))], *([each] for each in range(2000))]

    def __zray_start__(self):
        seats = self.halls[0]
        self.client, self.finder, self.index = Finder(), Finder(seats), {4: seats[4]}
        self.queue = deque(seats[:1])

    def run(self, body):
        return body(self)


def office():
    return zray.remote(Office).options(recovery="state", max_restarts=-1).remote()


def test_an_outcome_that_only_a_cache_or_a_client_keeps_needs_no_search_of_the_state():
    def body(self):
        script = {"__name__": "__main__", "lru_cache": lru_cache, "CACHE": {}, "TAGS": ["a"]}
        exec("rate = lru_cache(lambda name: {name: [1]})", script)
        sources = "rate('EUR')", "CACHE.setdefault(1, [])", "{'tags': TAGS}"
        self.halls.append(table := counted_table())
        for source in sources:
            zray.step(eval(f"lambda: {source}", script))
        for _ in range(2):
            zray.step(script["rate"], "USD")
        zray.step(self.client.ask)
        zray.step(lambda: self.client.ask()["rows"])
        return self.halls.pop() is table and table.reads

    assert get(office().run.remote(body)) == 0


def test_a_repeat_gets_the_records_that_a_transient_object_has_found(world):
    def body(self):
        steps = lambda: self.finder.find(), self.finder.find, lambda: self.index[4]
        seats = [*map(zray.step, steps), zray.step(self.queue.popleft)]
        world.crash()
        return [*map(self.halls[0].index, seats)]

    assert get(office().run.remote(body)) == [3, 3, 4, 0]


def test_the_state_is_searched_for_a_tensor_only_if_a_transient_one_has_its_memory(world):
    torch = pytest.importorskip("torch")

    def body(self):
        self.halls.append([table := counted_table(), torch.zeros(2)])
        self.index[0] = self.halls[-1][1]
        zray.step(lambda: self.index[0] + 1)
        assert not table.reads
        zray.step(lambda: self.index[0].detach()).fill_(7)
        world.crash()
        return self.halls.pop()[1].tolist()

    assert get(office().run.remote(body)) == [7, 7]


def test_a_part_of_an_argument_needs_no_search_of_a_long_global_table():
    class Entry:
        reads = 0

        @property
        def __dict__(self):
            Entry.reads += 1
            return {}

    def body(self):
        type(self).catalog, seat = [Entry() for _ in range(2000)], Seat(1)
        zray.step(lambda: seat.guests)
        return Entry.reads

    assert get(office().run.remote(body)) == 0


@PLAIN
def test_a_record_with_another_timestamp_is_still_the_same(kind, world):
    def choose(self):
        self.jobs = [{"id": each, "at": datetime.datetime.now()} for each in range(3)]
        zray.step(lambda: self.jobs[1])["done"] = True

    def read(self):
        world.crash("again")
        return [each["id"] for each in self.jobs if "done" in each]

    actor = create(kind)
    get(actor.run.remote(lambda self: (choose(self), world.crash())))
    assert get(actor.run.remote(read)) == [1]


@pytest.mark.parametrize("kind", ["state", "key"])
def test_records_that_only_their_timestamps_tell_apart_are_refused(kind, world):
    def body(self):
        self.jobs = [{"kind": "mail", "at": datetime.datetime.now()} for _ in range(3)]
        zray.step(lambda: self.jobs[1])
        world.crash()

    with pytest.raises(CallRecoveryError, match="with a part of the state"):
        get(create(kind).run.remote(body))


@PLAIN
def test_a_cell_of_a_frame_and_a_view_of_a_bytearray_keep_their_identity(kind, world):
    pd = pytest.importorskip("pandas")

    def body(self):
        self.frame, self.data = pd.DataFrame({"guests": [[], []]}), bytearray(4)
        zray.step(lambda: self.frame.to_dict("records")[1])["guests"].append("ann")
        zray.step(lambda: np.frombuffer(self.data, "u1")[2:])[0] = 7
        world.crash()
        return [*self.frame.guests], [*self.data]

    assert get(create(kind).run.remote(body)) == ([[], ["ann"]], [0, 0, 7, 0])


def test_a_lazy_module_in_the_state_is_no_tensor_to_view(world):
    torch = pytest.importorskip("torch")

    def body(self):
        self.model = torch.nn.LazyLinear(2)
        inputs = zray.step(lambda: self.model is None or torch.ones(3, 5))
        return self.model(inputs).shape

    assert get(create("replay").run.remote(body)) == (3, 2)
