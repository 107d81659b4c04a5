"""Tests how the ranks of a node connect, with real sockets and one thread per rank."""

import os
import secrets
import socket
import time
from concurrent.futures import ThreadPoolExecutor

from zray.util.collective.bootstrap import _connect
from zray.util.collective.rendezvous import RankInfo


def test_the_group_memory_descriptor_is_not_inheritable():
    listeners = [socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) for _ in range(2)]
    people = []
    for rank, listener in enumerate(listeners):
        listener.bind(f"\0zray-test-{secrets.token_hex(8)}")
        listener.listen(2)
        people.append(RankInfo(rank, "", "", "", listener.getsockname().decode()))
    key, deadline = secrets.token_bytes(16), time.monotonic() + 20

    def connect(rank: int) -> tuple[dict[int, socket.socket], int]:
        return _connect(people, people[rank], listeners[rank], key=key, deadline=deadline)

    with ThreadPoolExecutor(2) as pool:
        made = list(pool.map(connect, range(2)))
    inherited = [os.get_inheritable(fd) for _streams, fd in made]
    for streams, fd in made:
        os.close(fd)
        for stream in streams.values():
            stream.close()
    for listener in listeners:
        listener.close()
    assert inherited == [False, False]
