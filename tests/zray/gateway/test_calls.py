"""Tests the gateway's state machine with departing and slow clients, bad names and deaths."""

import asyncio
from typing import Any
from unittest import mock

import msgpack
import pytest

from tests.zray.gateway.world import World
from zray import errors
from zray.gateway.calls import Gateway
from zray.gateway.clients import WINDOW_MIN
from zray.gateway.exports import Exports, split_options
from zray.protocol.limits import GATEWAY_BUFFERS_MAX, GATEWAY_STALL_S, GATEWAY_UNREAD_BYTES_MAX

TEA, RICE = b"tea's client", b"rice's client"
NOTHING = msgpack.packb([])


class Shop:
    """A test actor with quick, blocking and large-result methods."""

    def __init__(self) -> None:
        self.sold = 0

    def sell(self) -> int:
        self.sold += 1
        return self.sold

    def much(self, nbytes: int) -> bytes:
        return bytes(nbytes)

    def array_and(self, other: str) -> list[Any]:
        return [1j, {"object": self, "no text": "\ud800", "number": 2}[other]]

    def odd(self) -> Any:
        yield 1
        yield object()
        yield 3

    async def wait(self) -> None:
        await asyncio.Future()


@pytest.fixture
def world():
    loop = asyncio.new_event_loop()
    asyncio.set_event_loop(loop)
    made = World({"shop": Shop()}, Exports(["shop", "bank"]), timeout_s=60)
    yield made
    made.close()
    asyncio.set_event_loop(None)
    loop.close()


def call(target: str, *arguments: Any, identity: bytes = b"1") -> list[bytes]:
    return [b"ZR1", identity, target.encode(), msgpack.packb(arguments)]


def statuses(answers: list[list[bytes]]) -> list[tuple[bytes, bytes]]:
    return [(frames[1], frames[2]) for frames in answers]


def kind(frames: list[bytes]) -> str:
    """Return the error type of a reply."""
    assert frames[2] == b"error", frames
    return str(msgpack.unpackb(frames[3])["type"])


# -- clients that leave ----------------------------------------------------------------------------


def test_calls_of_a_departed_client_are_cancelled_after_the_timeout(world: World):
    world.say(TEA, call("shop.wait"))
    world.work()
    world.gateway.on_disconnected(TEA, 100.0)
    world.gateway.tick(159.9)
    world.work()
    assert len(world.running) == 1
    world.gateway.tick(160.0)
    world.work()
    assert not world.running
    assert not world.got


def test_a_call_runs_even_if_its_client_leaves_during_the_actor_lookup(world: World):
    world.say(TEA, call("shop.sell"))
    world.gateway.on_disconnected(TEA, 0.0)
    world.work()
    assert world.actors["shop"].sold == 1
    assert not world.got


def test_a_new_client_with_the_same_routing_id_gets_no_old_replies(world: World):
    world.say(TEA, call("shop.sell"), call("shop.wait", identity=b"2"))
    world.gateway.on_connected(TEA, 1.0)
    world.say(TEA, call("shop.sell", identity=b"2"))
    assert statuses(world.hear(TEA)) == [(b"2", b"ok")]
    world.gateway.tick(61.0)
    assert world.hear(TEA) == []
    assert not world.running


def test_a_queued_reply_is_not_sent_to_a_new_client_with_the_same_routing_id(world: World):
    world.say(TEA, [b"ZR2", b"1", b"", b""])
    world.gateway.on_connected(TEA, 1.0)
    assert world.hear(TEA) == []


# -- clients that do not read ----------------------------------------------------------------------


@pytest.mark.reaches("GATEWAY_UNREAD_BYTES_MAX")
def test_a_client_that_fills_its_backlog_with_errors_is_disconnected(world: World):
    world.takes = lambda routing_id: routing_id != TEA
    for _ in range((GATEWAY_UNREAD_BYTES_MAX >> 20) + 3):
        world.say(TEA, call("cellar.sell", identity=bytes(1 << 20)))
        world.say(RICE, call("shop.sell"))
        assert statuses(world.hear(RICE)) == [(b"1", b"ok")]
    assert world.cuts == [TEA]
    assert any("disconnected" in note for note in world.notes)
    world.say(TEA, call("shop.sell"))
    world.takes = lambda routing_id: True
    assert world.hear(TEA) == [], "a disconnected client is ignored"
    world.gateway.on_disconnected(TEA, 0.0)
    world.say(TEA, call("shop.sell"))
    assert statuses(world.hear(TEA)) == [(b"1", b"ok")]


@pytest.mark.reaches("GATEWAY_BACKLOG_BYTES_MAX")
def test_a_full_backlog_disconnects_its_client_only_if_it_does_not_advance(world: World):
    world.takes = lambda routing_id: False
    world.say(TEA, *[call("shop.much", 20 << 20, identity=b"%d" % number) for number in range(3)])
    world.work()
    world.gateway.tick(GATEWAY_STALL_S - 1)
    answers = iter([True, False])
    world.gateway.flush_backlogs(lambda _frames: next(answers))
    world.gateway.tick(2 * GATEWAY_STALL_S - 2)
    world.work()
    assert not world.cuts
    world.gateway.tick(2 * GATEWAY_STALL_S - 1)
    world.work()
    assert world.cuts == [TEA]


@pytest.mark.reaches("gateway.clients.WINDOW_MIN")
def test_the_window_opens_only_while_its_client_keeps_up(world: World):
    world.takes = lambda routing_id: routing_id != TEA
    world.say(TEA, call("shop.sell"))
    for client in (TEA, RICE):
        world.say(client, *[call("shop.wait", identity=b"w%d" % number) for number in range(200)])
    for second in range(1, 5):
        world.work()
        world.gateway.tick(second)
    world.work()
    clients = [each.client.routing_id for each in world.running]
    assert (clients.count(TEA), clients.count(RICE)) == (WINDOW_MIN, 200)


def test_a_held_call_can_be_cancelled_and_can_expire(world: World):
    world.say(TEA, *[call("shop.wait", identity=b"w%d" % number) for number in range(WINDOW_MIN)])
    world.say(TEA, call("shop.sell"), call("shop.sell?timeout=1", identity=b"2"))
    world.say(TEA, [b"ZR1", b"1", b""])
    world.gateway.tick(1.0)
    assert [*map(kind, world.hear(TEA))] == ["TaskCancelledError", "DeadlineExceededError"]
    assert world.actors["shop"].sold == 0


def test_a_client_that_resumes_reading_gets_all_replies_in_order(world: World):
    room = 2

    def takes(_routing_id: bytes) -> bool:
        nonlocal room
        room -= 1
        return room >= 0

    world.takes = takes
    world.say(TEA, *[call("shop.sell", identity=b"%d" % number) for number in range(5)])
    got = world.hear(TEA)
    assert len(got) == 2
    world.gateway.flush_backlogs(world.send)
    assert world.gateway.has_backlog
    room = 2
    world.gateway.flush_backlogs(world.send)
    assert world.gateway.has_backlog
    room = 1
    world.say(TEA, call("shop.sell", identity=b"5"))
    got += world.hear(TEA)
    assert [frames[1] for frames in got] == [b"0", b"1", b"2", b"3"], "replies stay in order"
    room = 9
    world.gateway.flush_backlogs(world.send)
    assert not world.gateway.has_backlog
    got += world.hear(TEA)
    assert [frames[1] for frames in got] == [b"%d" % number for number in range(6)]


def test_a_generator_pauses_while_its_client_has_unread_replies(world: World):
    world.say(TEA, call("shop.wait"))
    world.work()
    (running,) = world.running
    assert not world.gateway.must_pause(running)
    world.takes = lambda routing_id: False
    world.say(TEA, call("shop.sell", identity=b"2"))
    world.work()
    assert world.gateway.must_pause(running)


@pytest.mark.reaches("gateway.calls._ITEM_BYTES_MAX")
def test_a_generator_pauses_after_a_large_item_until_it_is_delivered(world: World):
    world.say(TEA, call("shop.wait"))
    world.work()
    (running,) = world.running
    world.gateway.on_yielded(running, b"small")
    assert not world.gateway.must_pause(running)
    world.gateway.on_yielded(running, bytes(1 << 20))
    assert world.gateway.must_pause(running)
    assert len(world.hear(TEA)) == 2
    assert not world.gateway.must_pause(running)


# -- names -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", ["shop.steal", "bank.pay"])
def test_unknown_names_cause_one_lookup_in_each_interval(world: World, target: str):
    world.gateway = Gateway(Exports(["shop", "bank"]), timeout_s=60, lookup_interval_s=1.0)
    replies = []
    with mock.patch.object(world, "find", wraps=world.find) as find:
        for number in range(500):
            world.gateway.tick(number / 100)
            world.say(TEA, call(target, identity=b"%d" % number))
            world.say(RICE, call("shop.sell"))
            assert statuses(world.hear(RICE)) == [(b"1", b"ok")]
        for now in (6.0, 7.0):
            world.gateway.tick(now)
            replies += world.hear(TEA)
    assert find.call_count <= 8
    assert [*map(kind, replies)] == ["ActorNotFoundError"] * 500


def test_a_new_method_is_found_and_no_later_call_overtakes_its_call(world: World):
    world.say(TEA, call("shop.sell"))
    world.hear(TEA)
    world.actors["shop"].added = world.actors["shop"].sell
    world.say(TEA, call("shop.added"), call("shop.sell", identity=b"2"))
    assert [(each[1], each[3]) for each in world.hear(TEA)] == [(b"1", b"\2"), (b"2", b"\3")]


def test_the_log_explains_a_rejected_name_and_the_client_gets_a_uniform_error(world: World):
    texts = set()
    names = [
        "bank.sell",
        "shop._close",
        "shop.steal",
        "cellar.sell",
        "shop.",
        ".sell",
        "shop.wa\tt",
    ]
    for name in names:
        world.say(TEA, call(name))
        (answer,) = world.hear(TEA)
        assert kind(answer) == "ActorNotFoundError"
        texts.add(msgpack.unpackb(answer[3])["message"].replace(repr(name), "NAME"))
    assert len(texts) == 1
    log = "\n".join(world.notes)
    for reason in ("no actor", "begin with _", "no such method", "not exported"):
        assert reason in log


def test_a_name_that_is_not_utf8_is_rejected(world: World):
    world.say(TEA, [b"ZR1", b"1", b"\xff\xfe.sell", NOTHING])
    (answer,) = world.hear(TEA)
    assert kind(answer) == "ActorNotFoundError"


@pytest.mark.reaches("gateway.calls._LOG_LINES_MAX")
def test_a_client_does_not_fill_the_log(world: World):
    for number in range(100):
        wrong = call(f"shop.method_{number}", identity=b"%d" % number)
        world.say(TEA, wrong, [b"GET / HTTP/1.1"])
    assert len(world.hear(TEA)) == 100
    assert len(world.notes) < 20
    assert world.notes[-1].endswith("further lines about this client are omitted")
    assert world.gateway.refused == {"target": 100, "another protocol": 100}


def test_a_member_can_call_only_allowed_methods():
    shop = Shop()
    exports = Exports(["shop", "bank"], {"till": ["shop.sell"]})
    world = World({"shop": shop}, exports)
    world.gateway.on_connected(TEA, 0.0, member="till")
    world.gateway.on_connected(RICE, 0.0, member="office")
    # A method that one member has called must not become available to the other.
    for client in (RICE, TEA):
        world.say(client, call("shop.much", 1), call("shop.sell", identity=b"2"))
    assert statuses(world.hear(RICE)) == [(b"1", b"ok"), (b"2", b"ok")]
    assert sorted(statuses(world.hear(TEA))) == [(b"1", b"error"), (b"2", b"ok")]


def test_a_single_method_can_be_exported():
    world = World({"shop": Shop()}, Exports(["shop.sell"]))
    world.say(TEA, call("shop.sell"), call("shop.much", 1, identity=b"2"))
    assert sorted(statuses(world.hear(TEA))) == [(b"1", b"ok"), (b"2", b"error")]


@pytest.mark.parametrize("name", ["", "shop.", ".sell", "shop._sell"])
def test_an_uncallable_name_cannot_be_exported(name: str):
    with pytest.raises(errors.OptionError, match="can't be exported"):
        Exports([name])


def test_an_allow_list_can_name_only_exported_actors():
    with pytest.raises(errors.OptionError, match="not exported"):
        Exports(["shop.sell"], {"till": ["bank"]})


# -- dead actors and unavailable nodes -----------------------------------------------------------


def test_a_dead_actor_is_looked_up_again(world: World):
    world.say(TEA, call("shop.wait"))
    world.work()
    (running,) = world.running
    world.running.pop(running).close()
    world.gateway.on_failed(running, errors.ActorDiedError("its worker has died"))
    (answer,) = world.hear(TEA)
    assert kind(answer) == "ActorDiedError"
    world.actors["shop"] = Shop()
    world.say(TEA, call("shop.sell"))
    (answer,) = world.hear(TEA)
    assert msgpack.unpackb(answer[3]) == 1
    assert world.actors["shop"].sold == 1


def test_a_stale_death_does_not_evict_the_new_actor():
    gateway = Gateway(Exports(["shop"]), timeout_s=60)
    gateway.on_connected(TEA, 0.0)
    gateway.on_messages([[TEA, *call("shop.sell", identity=b"%d" % number)] for number in range(2)])
    gateway.on_actor_found("shop", {"sell": "the old one's"})
    (first, _data), (second, _data) = gateway.commands.calls
    gateway.on_failed(first, errors.ActorDiedError("gone"))
    gateway.on_messages([[TEA, *call("shop.sell", identity=b"3")]])
    assert gateway.commands.lookups == ["shop", "shop"]
    gateway.on_actor_found("shop", {"sell": "the new one's"})
    gateway.on_failed(second, errors.ActorDiedError("gone"))
    gateway.on_messages([[TEA, *call("shop.sell", identity=b"4")]])
    assert gateway.commands.lookups == ["shop", "shop"]
    last = gateway.commands.calls[-1][0]
    assert last.method is not None
    assert last.method.handle == "the new one's"
    gateway.check()


def test_a_failed_lookup_is_reported_to_its_calls():
    gateway = Gateway(Exports(["shop"]), timeout_s=60)
    gateway.on_connected(TEA, 0.0)
    gateway.on_messages([[TEA, *call("shop.sell")]])
    gateway.on_lookup_failed("shop", errors.GcsUnavailableError("no answer"))
    got: list[Any] = []
    gateway.deliver(lambda frames: got.append(frames) or True)
    assert kind(got[0][1:]) == "GcsUnavailableError"
    gateway.on_messages([[TEA, *call("shop.sell")]])
    assert gateway.commands.lookups == ["shop", "shop"], "the next call repeats the lookup"


def test_a_call_can_be_cancelled_during_the_actor_lookup():
    gateway = Gateway(Exports(["shop"]), timeout_s=60)
    gateway.on_connected(TEA, 0.0)
    gateway.on_messages([[TEA, *call("shop.sell")], [TEA, b"ZR1", b"1", b""]])
    gateway.on_actor_found("shop", {"sell": 1})
    assert not gateway.commands.calls
    got: list[Any] = []
    gateway.deliver(lambda frames: got.append(frames) or True)
    assert kind(got[0][1:]) == "TaskCancelledError"


# -- values ----------------------------------------------------------------------------------------


def test_an_unserializable_item_ends_its_generator_with_one_error(world: World):
    world.say(TEA, call("shop.odd"))
    assert statuses(world.hear(TEA)) == [(b"1", b"item"), (b"1", b"error")]


def test_a_generator_is_cancelled_after_an_unserializable_item():
    gateway = Gateway(Exports(["shop"]), timeout_s=60)
    gateway.on_connected(TEA, 0.0)
    gateway.on_messages([[TEA, *call("shop.odd")]])
    gateway.on_actor_found("shop", {"odd": 1})
    ((running, _data),) = gateway.commands.calls
    gateway.on_yielded(running, object())
    assert gateway.commands.cancels == [running]


def test_a_call_is_cancelled_once():
    gateway = Gateway(Exports(["shop"]), timeout_s=60)
    gateway.on_connected(TEA, 0.0)
    gateway.on_messages([[TEA, *call("shop.wait")]])
    gateway.on_actor_found("shop", {"wait": 1})
    gateway.on_messages([[TEA, b"ZR1", b"1", b""], [TEA, b"ZR1", b"1", b""]])
    assert len(gateway.commands.cancels) == 1


def test_the_arrays_of_a_refused_result_are_not_sent_with_the_error(world: World):
    for other in ("object", "no text"):
        world.say(
            TEA, call("shop.array_and", other), call("shop.array_and", "number", identity=b"2")
        )
        first, second = world.hear(TEA)
        assert kind(first) == "SerializationError"
        assert len(second) == 5, "one array"


@pytest.mark.reaches("GATEWAY_BUFFERS_MAX")
def test_a_call_with_too_many_arrays_is_rejected(world: World):
    world.say(TEA, [*call("shop.sell"), *[b""] * (GATEWAY_BUFFERS_MAX + 1)])
    (answer,) = world.hear(TEA)
    assert kind(answer) == "SerializationError"
    assert world.begun == 0


@pytest.mark.parametrize(
    "arguments",
    [
        b"",
        b"\x91",
        b"\x90\x90",
        b"\x90\x80\x90",
        b"\x80\x80",
        b"\x81\x01\x02",
        b"\x91" * 100_000 + b"\x90",
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff",
        b"\x91\xc7\x03\x63abc",
        b"\x91\xc1",
        msgpack.packb({"self": 1}),
    ],
    ids=lambda arguments: repr(arguments[:8]),
)
def test_malformed_arguments_are_an_error_and_run_nothing(world: World, arguments: bytes):
    world.say(TEA, [b"ZR1", b"1", b"shop.sell", arguments])
    (answer,) = world.hear(TEA)
    assert kind(answer) in ("SerializationError", "TypeError")
    assert world.actors["shop"].sold == 0


def test_clients_behind_a_proxy_may_use_the_same_id(world: World):
    world.say(TEA, [b"one", b"", *call("shop.wait")], [b"two", b"7", b"", *call("shop.sell")])
    assert world.hear(TEA) == [[b"two", b"7", b"", b"ZR1", b"1", b"ok", msgpack.packb(1)]]
    world.say(TEA, [b"one", b"", b"ZR1", b"1", b""])
    ((*head, _error),) = world.hear(TEA)
    assert head == [b"one", b"", b"ZR1", b"1", b"error"]


def test_calls_wait_for_a_redeployed_actor_until_their_deadline_or_the_grace_period(world: World):
    world.gateway = gateway = Gateway(Exports(["shop"]), timeout_s=60, redeploy_s=5)

    def answers_at(now: float) -> list[Any]:
        gateway.tick(now)
        values = [msgpack.unpackb(frames[3]) for frames in world.hear(TEA)]
        return [value["type"] if isinstance(value, dict) else value for value in values]

    def kill() -> None:
        del world.actors["shop"]
        gateway.evict_dead(lambda _method: True)

    world.say(TEA, call("shop.sell"))
    assert answers_at(0) == [1]
    kill()
    world.say(TEA, call("shop.sell"), call("shop.sell?timeout=2", identity=b"2"))
    assert answers_at(1) == []
    assert answers_at(2) == ["DeadlineExceededError"]
    world.actors["shop"] = Shop()
    assert answers_at(4) == [1]
    kill()
    world.say(TEA, call("shop.sell"))
    assert answers_at(8) == []
    assert answers_at(9) == ["ActorNotFoundError"]


# -- limits ----------------------------------------------------------------------------------------


@pytest.mark.reaches("GATEWAY_CLIENT_CALLS_MAX", 1)
def test_a_call_beyond_the_pending_ones_is_rejected_and_does_not_run(world: World):
    world.say(TEA, call("shop.wait"), call("shop.sell", identity=b"2"))
    assert [*map(kind, world.hear(TEA))] == ["PendingCallsLimitError"]
    assert world.actors["shop"].sold == 0


@pytest.mark.reaches("GATEWAY_CALLEES_MAX", 1)
def test_a_full_table_of_callees_refuses_a_new_one_and_still_notifies_the_old(world: World):
    world.say(TEA, call("shop.wait"))
    world.work()
    (running,) = world.running
    for _ in range(2):
        world.gateway.add_callee(running, "old", "hook")
    with pytest.raises(errors.PendingCallsLimitError, match="open another connection"):
        world.gateway.add_callee(running, "new", "other hook")
    world.cancel(running)
    world.gateway.on_disconnected(TEA, 0.0)
    assert [hook for _client, hook in world.gateway.commands.notices] == ["hook"]


@pytest.mark.reaches("gateway.calls._ENVELOPE_FRAMES_MAX")
def test_a_call_through_too_many_proxies_is_rejected(world: World):
    world.say(TEA, *[[*[b"hop"] * hops, b"", *call("shop.sell")] for hops in (30, 31)])
    assert [len(frames) for frames in world.hear(TEA)] == [35]
    assert world.gateway.refused == {"another protocol": 1}


@pytest.mark.reaches("gateway.calls._FLUSH_CLIENTS_MAX", 1)
def test_backlogs_are_flushed_in_turn(world: World):
    world.takes = lambda routing_id: False
    for client in TEA, RICE:
        world.say(client, call("shop.sell"))
    world.work()
    world.takes = lambda routing_id: routing_id == RICE
    world.gateway.flush_backlogs(world.send)
    assert not world.got
    world.gateway.flush_backlogs(world.send)
    assert list(world.got) == [RICE]


@pytest.mark.reaches("gateway.values._PACKER_BYTES_MAX", 10)
def test_results_stay_whole_after_the_packer_is_replaced(world: World):
    world.say(TEA, call("shop.much", 100), call("shop.much", 1, identity=b"2"))
    assert [msgpack.unpackb(frames[3]) for frames in world.hear(TEA)] == [bytes(100), bytes(1)]


@pytest.mark.reaches("gateway.exports._EXCERPT_LEN_MAX", 4)
@pytest.mark.reaches("gateway.values._MESSAGE_CHARACTERS_MAX", 36)
def test_a_cut_name_and_a_cut_message_end_with_an_ellipsis(world: World):
    world.say(TEA, call("cellar.sell"))
    (answer,) = world.hear(TEA)
    assert msgpack.unpackb(answer[3])["message"] == "there is nothing named 'cell...' th…"


def test_a_long_timeout_is_parsed_whole():
    assert split_options(b"a.b?timeout=" + b"0" * 100 + b"5") == (b"a.b", (5, None))
