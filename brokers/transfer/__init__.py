"""Objects on their way between nodes, in chunks.

What    A machine decides who sends which chunk to whom; a thread moves bytes between shared memory
        and sockets, so that the node's loop never waits for them.
Never   knows who refers to an object.

Files (P = pure state machine, S = does I/O):

    manager.py       P  both sides together
    pull_manager.py  P  the pulling side: which chunk is asked from whom
    push_manager.py  P  the serving side: who is sent which chunk
    copies.py        P  an object in this node's memory, and who reads it from elsewhere
    commands.py      P  what the machine commands
    io_thread.py     S  the thread
"""
