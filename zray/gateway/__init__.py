"""The gateway, through which clients in any language call named actors over ZeroMQ.

Clients send data and never code. The gateway does not decode their arguments; the worker does, with
a decoder that builds only plain data.

Files (P = pure state machine, S = does I/O):

    actor_calls.py    S  Executes the state machine's commands through this process's session.
    bridges.py        S  Bridges between topics and PUB, SUB, PUSH and PULL sockets.
    calls.py          P  The state machine: pending calls, actor lookups and replies.
    clients.py        P  The records of clients, calls and actors.
    exports.py        P  The actors and methods that each client may call.
    group_targets.py  S  Sends the calls of an exported group to its least busy member.
    keyed_targets.py  S  Sends the calls of exported KeyedActors to their keys.
    majordomo.py      P  Translates the Majordomo protocol into calls and replies.
    process.py        S  The event loop.
    values.py         P  Encodes arguments, results and errors.
"""
