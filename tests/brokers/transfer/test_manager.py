"""Tests the transfer state machine: priorities, budget, credit, partial sources and failures."""

import pytest

from tests.brokers.transfer_world import MIB, SPACE, World, name_of
from tests.wire import forged
from zray.brokers.transfer.commands import Arrived, Failed, SendChunk
from zray.brokers.transfer.manager import LINK_PATIENCE_S
from zray.brokers.transfer.pull_manager import (
    PULLS_MAX,
    RETRIES_MAX,
    RETRY_S,
    STALL_S,
    WINDOW_BYTES,
)
from zray.brokers.transfer.push_manager import READER_IDLE_S, SEND_BYTES
from zray.errors import RemoteProtocolError
from zray.protocol.codec import encode
from zray.protocol.purposes import Purpose
from zray.protocol.transfer_messages import (
    Ask,
    Chunk,
    Drop,
    Gone,
    Have,
    chunks_of,
    decode,
    runs_of,
)

OBJECT = name_of(1)


@pytest.mark.reaches("brokers.transfer.push_manager.SEND_BYTES")
def test_an_object_arrives_complete_and_nothing_leaks():
    world = World()
    world[0].store(OBJECT, 20 * MIB + 5)
    world[1].want(OBJECT, 20 * MIB + 5, [world[0].name])
    world.run()
    assert isinstance(world[1].ended[0], Arrived)
    assert world[0].transfer.idle
    assert world[1].transfer.idle
    assert world[0].pins == {SPACE: 0}


def test_two_requests_for_one_object_share_one_pull():
    world = World()
    world[0].store(OBJECT, 3 * MIB)
    world[1].want(OBJECT, 3 * MIB, [world[0].name], Purpose.PREFETCH)
    world[1].want(OBJECT, 3 * MIB, [world[0].name], Purpose.GET)
    world.run()
    assert len(world[1].ended) == 1
    assert sum(isinstance(message, SendChunk) for _, _, message in world.carried) == 3


@pytest.mark.reaches("brokers.transfer.pull_manager.WINDOW_BYTES")
def test_outstanding_requests_to_a_source_stay_within_the_window():
    world = World()
    world[1].want(OBJECT, 100 * MIB, [world[0].name])
    world[1].want(name_of(2), 50 * MIB, [world[0].name])
    world[1].settle()
    for _ in range(len(world[1].allocating)):
        world[1].answer_allocate()
    world[1].settle()
    asked = [ask for queue in world.links.values() for ask in queue]
    assert sum(len(ask.chunks) for ask in asked) * MIB == WINDOW_BYTES


def test_a_get_is_requested_before_an_earlier_prefetch():
    world = World()
    prefetched, got = name_of(1), name_of(2)
    world[1].want(prefetched, 30 * MIB, [world[0].name], Purpose.PREFETCH)
    world[1].want(got, 4 * MIB, [world[0].name], Purpose.GET)
    world[1].settle()
    world[1].answer_allocate()
    world[1].answer_allocate()
    world[1].settle()
    asked = [(ask.object, len(ask.chunks)) for ask in world.links[world[1].name, world[0].name]]
    assert asked == [(got, 4), (prefetched, 4)]


def test_pulls_of_equal_priority_share_a_source():
    world = World()
    for number in (1, 2):
        world[1].want(name_of(number), 30 * MIB, [world[0].name])
    world[1].settle()
    world[1].answer_allocate()
    world[1].answer_allocate()
    world[1].settle()
    asked = [len(ask.chunks) for ask in world.links[world[1].name, world[0].name]]
    assert asked == [4, 4]


def test_the_budget_limits_concurrent_pulls_but_admits_one_oversized_object():
    world = World(budget_bytes=10 * MIB)
    for number, size in ((1, 6), (2, 6), (3, 50)):
        world[0].store(name_of(number), size * MIB)
        world[1].want(name_of(number), size * MIB, [world[0].name])
    world[1].settle()
    assert len(world[1].allocating) == 1
    world.run()
    assert [type(ended) for ended in world[1].ended] == [Arrived] * 3


@pytest.mark.reaches("brokers.transfer.pull_manager.PULLS_MAX")
def test_the_number_of_concurrent_pulls_is_bounded():
    world = World()
    for number in range(PULLS_MAX + 10):
        world[1].want(name_of(number), 100, [world[0].name])
    world[1].settle()
    assert len(world[1].allocating) == PULLS_MAX


def test_a_get_preempts_prefetches_which_restart_later():
    world = World(budget_bytes=10 * MIB)
    prefetched, got = name_of(1), name_of(2)
    for identity in (prefetched, got):
        world[0].store(identity, 8 * MIB)
    world[1].want(prefetched, 8 * MIB, [world[0].name], Purpose.PREFETCH)
    for _ in range(4):
        world.step()
    world[1].want(got, 8 * MIB, [world[0].name], Purpose.GET)
    world.run()
    assert [ended.object for ended in world[1].ended] == [got, prefetched]
    assert len(world[1].memory) == 2


def test_two_sources_share_the_work():
    world = World(3)
    world[0].store(OBJECT, 60 * MIB)
    world[1].store(OBJECT, 60 * MIB)
    world[2].want(OBJECT, 60 * MIB, [world[0].name, world[1].name])
    world.run()
    served = [sender for sender, _, message in world.carried if isinstance(message, SendChunk)]
    assert len(served) == 60
    assert 20 <= served.count(world[0].name) <= 40


def test_a_puller_serves_chunks_before_it_has_the_whole_object():
    world = World(3)
    world[0].store(OBJECT, 60 * MIB)
    world[1].want(OBJECT, 60 * MIB, [world[0].name])
    world[2].want(OBJECT, 60 * MIB, [world[1].name])
    while not world[1].ended:
        world.step()
    passed_on = [
        sender
        for sender, receiver, message in world.carried
        if isinstance(message, SendChunk) and receiver == world[2].name
    ]
    assert len(passed_on) > 10
    world.run()
    assert isinstance(world[2].ended[0], Arrived)
    world.wait(READER_IDLE_S + 1)
    assert not any(world[1].pins.values())


def test_two_pullers_exchange_their_chunks():
    world = World(3)
    world[0].store(OBJECT, 40 * MIB)
    names = [world[number].name for number in range(3)]
    world[1].want(OBJECT, 40 * MIB, [names[0], names[2]])
    world[2].want(OBJECT, 40 * MIB, [names[0], names[1]])
    world.run()
    assert isinstance(world[1].ended[0], Arrived)
    assert isinstance(world[2].ended[0], Arrived)
    served = [sender for sender, _, message in world.carried if isinstance(message, SendChunk)]
    assert len(served) == 80
    assert served.count(names[0]) < 70


@pytest.mark.slow
@pytest.mark.parametrize(("readers", "late"), [(8, 0), (8, 10), (3, 0)])
def test_a_broadcast_costs_its_origin_little_more_than_one_copy(readers: int, late: int):
    """Each reader gets the earlier readers as sources, and each node has a single uplink."""
    count = 200
    world = World(readers + 1, budget_bytes=2 * count * MIB)
    world[0].store(OBJECT, count * MIB)
    names = [world[number].name for number in range(readers + 1)]
    turn = asked = 0
    while asked < readers or not all(world[number].ended for number in range(1, readers + 1)):
        if asked < readers and turn >= asked * late:
            asked += 1
            world[asked].want(OBJECT, count * MIB, names[:asked])
        world.step_by_uplink(turn)
        turn += 1
        assert turn < 3 * count
    sent = [sender for sender, _, message in world.carried if isinstance(message, SendChunk)]
    assert sent.count(names[0]) <= 1.35 * count
    assert turn <= 1.4 * count + readers * late
    assert len(sent) == readers * count


def test_a_puller_discovers_later_pullers_and_uses_them_as_sources():
    world = World(3)
    world[0].store(OBJECT, 60 * MIB)
    names = [world[number].name for number in range(3)]
    world[1].want(OBJECT, 60 * MIB, names[:1])
    world[2].want(OBJECT, 60 * MIB, names[:2])
    world.run()
    served = [
        sender
        for sender, receiver, message in world.carried
        if isinstance(message, SendChunk) and receiver == names[1]
    ]
    assert len(served) == 60
    assert served.count(names[2]) > 5


def test_no_chunk_is_requested_from_a_peer_that_may_not_be_a_source():
    world = World(3)
    world[0].store(OBJECT, 60 * MIB)
    names = [world[number].name for number in range(3)]
    world[1].want(OBJECT, 60 * MIB, names[:1])
    world.step()
    world[1].transfer.received(names[2], Ask(1, OBJECT, 60 * MIB, 0, [1]), 0.0, is_source=False)
    world.run()
    assert {receiver for receiver, _ in world.asks(world[1])} == {names[0]}


def test_a_slow_partial_source_does_not_leave_the_complete_source_idle():
    world = World(3)
    world[0].store(OBJECT, 100 * MIB)
    names = [world[number].name for number in range(3)]
    world[1].want(OBJECT, 100 * MIB, names[:1])
    for _ in range(90):
        world.step()
    world[2].want(OBJECT, 100 * MIB, names[:2])
    slow, still = (names[1], names[2]), (names[0], names[1])
    turn = 0
    while not world[2].ended:
        for node in world.nodes.values():
            node.settle()
            while node.allocating:
                node.answer_allocate()
        for link in world.busy_links():
            queue = world.links[link]
            while queue and not isinstance(queue[0], SendChunk):
                world.deliver(*link)
            # Occasionally all chunks requested from both sources arrive at once.
            for _ in range(3 if turn % 10 == 0 else link != slow):
                if queue and link != still:
                    world.deliver(*link)
        turn += 1
        assert turn < 120
    assert isinstance(world[2].ended[0], Arrived)


def test_the_complete_source_takes_over_if_a_partial_source_goes_silent(monkeypatch):
    world = World(3)
    world[0].store(OBJECT, 60 * MIB)
    names = [world[number].name for number in range(3)]
    world[1].want(OBJECT, 60 * MIB, names[:1])
    world[2].want(OBJECT, 60 * MIB, names[:2])
    for _ in range(12):
        world.step()
    assert any(names[1] == peer and ask.chunks for peer, ask in world.asks(world[2]))
    carried = world.post

    def post(sender: bytes, receiver: bytes, message: object) -> None:
        if (sender, receiver) != (names[1], names[2]):
            carried(sender, receiver, message)
        elif isinstance(message, SendChunk):
            world.nodes[sender].transfer.sent(message.serial)

    monkeypatch.setattr(world, "post", post)
    world.cut(names[1], names[2])
    while not world[2].ended:
        if not world.step():
            world.now += 0.5
            for node in world.nodes.values():
                node.transfer.tick(world.now)
        assert world.now < 100 + 2 * RETRY_S
    assert isinstance(world[2].ended[0], Arrived)


def test_partial_copies_that_cannot_complete_fail_quickly():
    world = World(3)
    world[0].store(OBJECT, 40 * MIB)
    names = [world[number].name for number in range(3)]
    world[1].want(OBJECT, 40 * MIB, [names[0], names[2]])
    world[2].want(OBJECT, 40 * MIB, [names[0], names[1]])
    for _ in range(8):
        world.step()
    world.kill(names[0])
    world.wait(2 * STALL_S + 1)
    assert [type(ended) for ended in world[1].ended + world[2].ended] == [Failed] * 2
    assert not world[1].memory
    assert not world[2].memory


def test_a_pull_continues_from_another_source_when_one_dies():
    world = World(3)
    world[0].store(OBJECT, 30 * MIB)
    world[1].store(OBJECT, 30 * MIB)
    world[2].want(OBJECT, 30 * MIB, [world[0].name, world[1].name])
    for _ in range(6):
        world.step()
    world.kill(world[0].name)
    world.run()
    assert isinstance(world[2].ended[0], Arrived)


def test_a_source_without_the_object_is_dropped_and_the_last_one_fails_the_pull():
    world = World(3)
    world[1].store(OBJECT, 5 * MIB)
    world[2].want(OBJECT, 5 * MIB, [world[0].name, world[1].name])
    world[2].want(name_of(2), 5, [world[0].name, world[1].name])
    world.run()
    by_object = {ended.object: ended for ended in world[2].ended}
    assert isinstance(by_object[OBJECT], Arrived)
    failed = by_object[name_of(2)]
    assert isinstance(failed, Failed)
    assert world[0].name.hex() in failed.reason
    assert world[1].name.hex() in failed.reason


def test_a_copy_with_a_different_length_is_not_a_source():
    world = World()
    world[0].store(OBJECT, 5 * MIB)
    world[1].want(OBJECT, 6 * MIB, [world[0].name])
    world.run()
    assert isinstance(world[1].ended[0], Failed)
    assert not any(world[0].pins.values())


def test_a_pull_without_sources_fails_immediately():
    world = World()
    world[1].want(OBJECT, 5, [])
    world.run()
    assert isinstance(world[1].ended[0], Failed)


@pytest.mark.reaches("brokers.transfer.pull_manager.RETRIES_MAX")
def test_a_silent_source_is_retried_and_eventually_dropped():
    world = World()
    world[0].store(OBJECT, 5 * MIB)
    world[1].want(OBJECT, 5 * MIB, [world[0].name])
    world.step()
    world.step()
    world.cut(world[1].name, world[0].name)
    world.wait(RETRY_S + 1)
    assert isinstance(world[1].ended[0], Arrived)
    world[1].want(name_of(2), 5 * MIB, [world[0].name])
    world[1].settle()
    world[1].answer_allocate()
    end = world.now + RETRY_S * (RETRIES_MAX + 2)
    while world.now < end:
        world.now += 0.5
        world[1].transfer.tick(world.now)
        world[1].settle()
        world.cut(world[1].name, world[0].name)
    failed = world[1].ended[1]
    assert isinstance(failed, Failed)
    assert "does not answer" in failed.reason


def test_a_source_on_a_slow_peer_link_gets_more_time_but_not_for_ever():
    world = World(2)
    began, source, puller = world.now, world[0], world[1]
    puller.want(OBJECT, 5 * MIB, [source.name])
    puller.settle()
    puller.answer_allocate()
    while not puller.ended and world.now < began + 2 * LINK_PATIENCE_S:
        world.now += 0.5
        puller.transfer.tick(world.now, on_link=[source.name])
        puller.settle()
    assert isinstance(puller.ended[0], Failed)
    assert world.now > began + LINK_PATIENCE_S


def test_a_cancelled_pull_frees_its_extent_only_after_outgoing_chunks_are_sent():
    world = World(3)
    world[0].store(OBJECT, 20 * MIB)
    world[1].want(OBJECT, 20 * MIB, [world[0].name])
    world[2].want(OBJECT, 20 * MIB, [world[1].name])
    way = world[1].name, world[2].name
    while not any(isinstance(message, SendChunk) for message in world.links.get(way, ())):
        world.step()
    world[1].transfer.cancel(OBJECT)
    world[1].settle()
    assert isinstance(world[1].ended[0], Failed)
    assert world[1].memory
    world.run()
    assert not world[1].memory
    assert isinstance(world[2].ended[0], Failed)


def test_chunks_that_a_partial_source_has_lost_are_not_requested_again():
    world = World()
    world[1].want(OBJECT, 3 * MIB, [world[0].name])
    world[1].settle()
    world[1].answer_allocate()
    world[1].settle()
    (ask,) = world.links.pop((world[1].name, world[0].name))
    world[1].receive(world[0].name, Have(ask.pull, runs_of([0, 1, 2]), runs_of([0, 1])))
    world[1].settle()
    (again,) = world.links.pop((world[1].name, world[0].name))
    assert again.chunks == [0, 1]
    world[1].receive(world[0].name, Have(ask.pull, runs_of([0]), runs_of([])))
    world[1].settle()
    assert not world.links.get((world[1].name, world[0].name))


def test_an_object_that_completes_during_a_send_stays_pinned_until_the_send_ends():
    world = World(3)
    world[0].store(OBJECT, 20 * MIB)
    world[1].want(OBJECT, 20 * MIB, [world[0].name])
    world[2].want(OBJECT, 20 * MIB, [world[1].name])
    way = world[1].name, world[2].name
    while not any(isinstance(message, SendChunk) for message in world.links.get(way, ())):
        world.step()
    sending = world.links.pop(way)
    world[2].transfer.cancel(OBJECT)
    while not world[1].ended:
        world.step()
    arrived = world[1].ended[0]
    assert isinstance(arrived, Arrived)
    assert arrived.pinned
    assert any(world[1].pins.values())
    world.links[way] = sending
    world.run()
    assert not any(world[1].pins.values())


def test_memory_allocated_after_a_cancel_is_freed():
    world = World()
    world[1].want(OBJECT, 5 * MIB, [world[0].name])
    world[1].settle()
    world[1].transfer.cancel(OBJECT)
    world.run()
    assert not world[1].memory


def test_a_failed_allocation_fails_the_pull_with_the_reason():
    world = World()
    world[1].want(OBJECT, 5 * MIB, [world[0].name])
    world[1].settle()
    world[1].answer_allocate(refuse=True)
    world.run()
    failed = world[1].ended[0]
    assert isinstance(failed, Failed)
    assert "full" in failed.reason


def test_readers_are_served_in_turn_within_their_send_limits():
    world = World(3)
    world[0].store(OBJECT, 30 * MIB)
    for number in (1, 2):
        world[0].receive(world[number].name, Ask(7, OBJECT, 30 * MIB, 0, list(range(8))))
    world[0].settle()
    world[0].answer_locate()
    commands = [
        each for each in world[0].transfer.take_commands(world.now) if isinstance(each, SendChunk)
    ]
    receivers = [each.peer for each in commands]
    assert receivers == [world[1].name, world[2].name] * (SEND_BYTES // MIB)
    world[0].transfer.sent(commands[0].serial)
    (following,) = world[0].transfer.take_commands(world.now)
    assert isinstance(following, SendChunk)
    assert following.peer == commands[0].peer
    world[0].transfer.check()


def test_a_remote_get_is_served_before_prefetches():
    world = World()
    for number in (1, 2):
        world[0].store(name_of(number), 8 * MIB)
    world[0].receive(world[1].name, Ask(1, name_of(1), 8 * MIB, 2, list(range(8))))
    world[0].receive(world[1].name, Ask(2, name_of(2), 8 * MIB, 0, list(range(8))))
    world[0].settle()
    world[0].answer_locate()
    world[0].answer_locate()
    commands = [
        each for each in world[0].transfer.take_commands(world.now) if isinstance(each, SendChunk)
    ]
    assert {each.pull for each in commands} == {2}


def test_a_reader_whose_drop_message_was_lost_times_out():
    world = World()
    world[0].store(OBJECT, 3 * MIB)
    world[1].want(OBJECT, 3 * MIB, [world[0].name])
    world[1].settle()
    while not world[1].ended:
        world.step()
        world[1].settle()
    world.cut(world[1].name, world[0].name)
    world.run()
    assert any(world[0].pins.values())
    world.wait(READER_IDLE_S + 1)
    assert not any(world[0].pins.values())


@pytest.mark.parametrize(
    "message",
    [
        Ask(1, OBJECT, 5 * MIB, 2, [0, 4]),
        Chunk((1 << 64) - 1, 3),
        Have(1, runs_of([9, 3, 4]), runs_of([0, 1, 2, 7])),
        Gone(5, "no"),
        Drop(0),
    ],
)
def test_messages_round_trip_through_the_wire_format(message):
    found = decode(encode(message))
    assert found == message


@pytest.mark.parametrize(
    "header",
    [
        b"",
        b"\xc1",
        b"\x90",
        encode(Drop(1))[:-1],
        b"\x92\x63\x01",
        b"\x92\x05\xff",
        b"\x93\x02\x01\xff",
        b"\x94\x03\x01\x91\x00\x90",
        b"\x94\x03\x01\x91\x92\x00\xce\x7f\xff\xff\xff\x90",
        forged(Ask, 1, b"short", 5, 0, []),
        forged(Ask, 1, OBJECT, MIB, 0, [1]),
        forged(Ask, 1, OBJECT, MIB, 3, [0]),
        forged(Ask, 1, OBJECT, 1 << 62, 0, [0] * 5000),
    ],
)
def test_a_malformed_header_is_a_protocol_error(header):
    with pytest.raises(RemoteProtocolError):
        decode(header)


def test_a_silent_source_is_used_again_when_it_responds():
    world = World(3, budget_bytes=16 * MIB)
    first, second = name_of(1), name_of(2)
    world[0].store(first, 13 * MIB)
    world[1].store(second, 3 * MIB + 1)
    reader, sources = world[2], [world[0].name, world[1].name]
    reader.want(second, 3 * MIB + 1, sources, Purpose.GET)
    reader.settle()
    reader.want(first, 13 * MIB, sources, Purpose.GET)
    reader.settle()
    for _ in range(6):
        world.step()
    for _ in range(2):  # Chunks in flight arrive after they were requested from other sources.
        world.now += 2.5
        for node in world.nodes.values():
            node.transfer.tick(world.now)
            node.settle()
    while world.step():
        for node in world.nodes.values():
            node.transfer.check()
    assert {first, second} <= reader.stored.keys()


def test_chunk_numbers_are_run_length_encoded():
    assert runs_of([9, 3, 4]) == [(3, 2), (9, 1)]
    assert chunks_of([(3, 2), (9, 1)]) == [3, 4, 9]
