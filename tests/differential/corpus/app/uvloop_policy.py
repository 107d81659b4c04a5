"""Selects uvloop for every event loop of the process."""

import asyncio

import uvloop

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())


def is_in_use():
    return isinstance(asyncio.get_running_loop(), uvloop.Loop)
