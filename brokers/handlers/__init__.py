"""Tables that dispatch the messages and commands of a node to its state machines.

Files (P = pure state machine, S = does I/O):

    process_rpc.py       S  rules of calls from the unix streams
    process_messages.py  S  rules of messages from the inbox
    commands.py          S  what a machine's command does
    process_death.py     S  what follows from the end of a process
    fate_sharing.py      S  the detached actors that own work here, and what follows from their end
    peer_messages.py     S  rules of messages from other nodes
"""
