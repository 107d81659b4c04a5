"""Runs zray inside a program that has its own event loop.

The program watches one descriptor and calls one function when it is readable. It keeps control of
its thread, loop, sockets and signal handlers: zray starts no Python thread and does not block.

Files (P = pure state machine, S = does I/O):

    callbacks.py  P  The queue of callbacks that process() runs.
    embed.py      S  zray.embed(), which starts a session without an I/O thread.
    embedded.py   S  The descriptor and the process() function that the loop uses.
    serving.py    S  Exposes an object of the program as an actor.
"""
