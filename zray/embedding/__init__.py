"""Runs zray inside a program that has its own event loop.

The program watches one descriptor and calls one function when it is readable. It keeps control of
its thread, loop, sockets and signal handlers: zray does not block, and starts a Python thread only
to reconnect or to look a name up again.

Files (P = pure state machine, S = does I/O):

    admission.py  S  Counts unfinished calls, enforces max_in_flight, and fails calls.
    callbacks.py  P  The queue of callbacks that process() runs.
    embed.py      S  zray.embed(), which starts a session without an I/O thread.
    embedded.py   S  The descriptor and the process() function that the loop uses.
    reconnect.py  S  Opens a new session after the node was lost.
    serving.py    S  Exposes an object of the program as an actor.
"""
