"""Delays and drops frames between two tap devices, because many kernels lack netem.

Usage: wire.py TAP TAP DELAY_S LOSS. As a thread of the test, it would wait for the GIL.
"""

import contextlib
import fcntl
import os
import random
import select
import struct
import sys
import time
from collections import deque
from typing import NamedTuple

# From linux/if_tun.h.
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x2, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4, TUN_F_TSO6 = 0x1, 0x2, 0x4
FRAME_BYTES_MAX = 66_000
STDIN = 0


class Frame(NamedTuple):
    due_at: float
    destination: int
    data: bytes


def open_tap(name: str, *, has_offload: bool) -> int:
    descriptor = os.open("/dev/net/tun", os.O_RDWR)
    request = struct.pack("16sH", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR)
    fcntl.ioctl(descriptor, TUNSETIFF, request.ljust(40, b"\0"))
    if has_offload:
        fcntl.ioctl(descriptor, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6)
    return descriptor


def main() -> None:
    delay_s, loss = map(float, sys.argv[3:])
    # Segmentation offload makes the wire fast, but one loss would then take dozens of packets.
    left, right = (open_tap(name, has_offload=not loss) for name in sys.argv[1:3])
    opposite = {left: right, right: left}
    chance = random.Random(sys.argv[1])
    frames: deque[Frame] = deque()
    print("ready", flush=True)
    while True:
        timeout_s = max(0.0, frames[0].due_at - time.monotonic()) if frames else None
        readable, _, _ = select.select([STDIN, left, right], [], [], timeout_s)
        if STDIN in readable:
            return
        now = time.monotonic()
        for source in readable:
            data = os.read(source, FRAME_BYTES_MAX)
            if chance.random() >= loss:
                frames.append(Frame(now + delay_s, opposite[source], data))
        while frames and frames[0].due_at <= now:
            frame = frames.popleft()
            with contextlib.suppress(OSError):  # The other tap is not up yet.
                os.write(frame.destination, frame.data)


if __name__ == "__main__":
    main()
