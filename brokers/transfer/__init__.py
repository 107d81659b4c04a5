"""Chunked transfer of objects between nodes.

A state machine decides which chunks to request and to send. A dedicated thread moves the bytes
between shared memory and the sockets, so the node's event loop never waits for them.

Files (P = pure state machine, S = does I/O):

    manager.py       P  The transfer manager, which combines the two sides.
    pull_manager.py  P  The receiving side: admission, choice of sources, and credits.
    push_manager.py  P  The sending side: fair scheduling of chunks among readers.
    lanes.py         P  The further connections that spread chunks over several cores.
    copies.py        P  Local copies of objects, and their remote readers.
    commands.py      P  The commands that the transfer manager emits.
    io_thread.py     S  The transfer thread and the node's interface to it.
    writers.py       S  The threads that copy received chunks into shared memory.
"""
